//! A detector with a clock of the test's own.

use std::io::Write;

use super::*;

struct Folder {
    directory: tempfile::TempDir,
    detector: QuietDetector,
    now: Instant,
    open: OpenFiles,
}

impl Folder {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let detector =
            QuietDetector::new(directory.path().into(), vec!["/".into()], Duration::from_secs(3));
        Self { directory, detector, now: Instant::now(), open: OpenFiles::new() }
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.directory.path().join(name), text).unwrap();
    }

    fn append(&self, name: &str) {
        let file =
            fs::File::options().append(true).create(true).open(self.directory.path().join(name));
        file.unwrap().write_all(b"line\n").unwrap();
    }

    fn keep_open(&mut self, name: &str) {
        let stat = self.directory.path().join(name).metadata().unwrap();
        self.open.insert((stat.dev(), stat.ino()));
    }

    /// Calls `act` once a second, and returns after how many seconds a copy is first sound.
    fn seconds_until_saved(&mut self, mut act: impl FnMut(&Self, usize)) -> Option<usize> {
        (0..200).find(|second| {
            self.now += Duration::from_secs(1);
            act(self, *second);
            self.detector.scan(self.now, &self.open) && self.detector.confirm(self.now, &self.open)
        })
    }
}

#[test]
fn files_of_one_epoch_are_saved_together() {
    let mut folder = Folder::new();
    let write = |folder: &Folder, second| match second {
        0 => folder.write("model", "1"),
        2 => folder.write("optimizer", "1"),
        4 => fs::remove_file(folder.directory.path().join("model")).unwrap(),
        _ => {}
    };
    assert_eq!(folder.seconds_until_saved(write), Some(7));
    assert_eq!(folder.detector.unsaved_since, None);
}

#[test]
fn change_during_the_copy_voids_it() {
    let mut folder = Folder::new();
    folder.write("model", "1");
    folder.detector.scan(folder.now, &folder.open);
    folder.now += Duration::from_secs(3);
    assert!(folder.detector.scan(folder.now, &folder.open));
    folder.write("model", "22");
    assert!(!folder.detector.confirm(folder.now, &folder.open));
    assert!(folder.detector.unsaved_since.is_some());
}

#[test]
fn log_holds_nothing_up() {
    let mut folder = Folder::new();
    assert_eq!(folder.seconds_until_saved(|it, _| it.append("log")), Some(4));
    assert_eq!(folder.seconds_until_saved(|it, _| it.append("log")), Some(0));
}

#[test]
fn checkpoint_that_gets_longer_each_time_is_no_log() {
    let mut folder = Folder::new();
    let write =
        |folder: &Folder, second| folder.write("state", &format!("{second:03}").repeat(second + 1));
    assert_eq!(folder.seconds_until_saved(write), None);
}

#[test]
fn open_file_is_waited_for_until_it_is_closed() {
    let mut folder = Folder::new();
    folder.write("model", "half");
    folder.keep_open("model");
    for _ in 0..50 {
        folder.now += Duration::from_secs(1);
        assert!(!folder.detector.scan(folder.now, &folder.open));
    }
    folder.open.clear();
    assert_eq!(folder.seconds_until_saved(|_, _| {}), Some(3));
}

#[test]
fn file_that_stays_open_is_a_log_or_is_reported() {
    let mut folder = Folder::new();
    for name in ["log", "database"] {
        folder.write(name, "header");
        folder.keep_open(name);
    }
    assert_eq!(folder.seconds_until_saved(|it, _| it.append("log")), Some(64));
    assert!(folder.detector.open_for_good().eq([Path::new("/database")]));
}
