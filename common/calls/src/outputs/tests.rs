//! Tests what a program writes, and refuses to write, when the output files of tasks arrive.

mod conflicts;
mod databases;
mod keeping;
mod model;
mod overlaps;
mod simulated_disk;
mod support;

use std::fs;
use std::os::unix::fs::symlink;

use super::change::file_clock;
use allhands_common::codec;
use allhands_common::failure::Failed;
use allhands_common::outputs::{Entry, OutputFileInfo};
use allhands_common::segment::{DONE, SegmentBuilder};
use allhands_originals::Settings;
use tempfile::TempDir;

use super::*;

/// A program whose only output is the directory `out`.
struct Program {
    directory: TempDir,
    receiver: OutputReceiver,
    tasks: u32,
}

impl Program {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut receiver = OutputReceiver::new(Destination::Folder(Arc::new(
            Keeper::new(Settings::default()).into(),
        )));
        receiver.allow([directory.path().join("out")]);
        receiver.on_batch_opened(BatchId([1; 16]), file_clock(), None);
        Self { directory, receiver, tasks: 0 }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn read(&self, name: &str) -> Option<String> {
        fs::read_to_string(self.path(name)).ok()
    }

    /// Delivers to the program the outcome of a new task of `batch`, with these output files. The
    /// outcome overstates the length of each file by `more` bytes.
    fn receive(&mut self, batch: u8, files: &[(&str, &str)], more: u64) -> Result<(), String> {
        let entry = |(name, text): &(&str, &str)| {
            let bytes = text.len() as u64 + more;
            let digest = truncate_hash(blake3::hash(text.as_bytes()));
            let file = Some(OutputFileInfo { bytes, digest, is_executable: false });
            let path = self.path(name).into_os_string().into_encoded_bytes();
            Entry { path, file }
        };
        let mut list = Vec::new();
        let mut names = Vec::new();
        codec::encode(&files.iter().map(entry).collect::<Vec<_>>(), &mut list).unwrap();
        let texts: String = files.iter().map(|(_, text)| *text).collect();
        let archive = [&(list.len() as u64).to_le_bytes(), &list[..], texts.as_bytes()].concat();
        let none =
            ResultRefs { worker: None, referenced_data: Vec::new(), has_called_tasks: false };
        codec::encode(&none, &mut names).unwrap();
        Outputs::Inline(&archive).append_to(&mut names);
        let mut builder = SegmentBuilder::new(1);
        builder.push(DONE, [&b"value"[..], &names].into_iter());
        self.tasks += 1;
        let task = TaskId { batch: BatchId([batch; 16]), index: self.tasks };
        let outcomes = Segment::parse(builder.finish()).unwrap();
        let receipt = self.receiver.receive(task, outcomes, &|_| unreachable!(), &|_| None);
        let outcomes = self.receiver.finish(receipt, &|_| unreachable!()).unwrap();
        assert_eq!(
            Outputs::of_all_rows(&outcomes).count(),
            0,
            "the output files should have been removed from the outcome in memory"
        );
        match outcomes.tag_and_value(0).unwrap() {
            (DONE, _) => Ok(()),
            (_, failed) => Err(codec::decode::<Failed>(failed).unwrap().cause.to_string()),
        }
    }
}

#[test]
fn nothing_is_written_outside_the_named_outputs() {
    let mut program = Program::new();
    program.receive(1, &[("out/deep/a", "a"), ("out/b", "")], 0).unwrap();
    assert_eq!(
        [program.read("out/deep/a"), program.read("out/b")],
        [Some("a".into()), Some("".into())]
    );
    fs::create_dir(program.path("other")).unwrap();
    symlink(program.path("other"), program.path("out/link")).unwrap();
    for name in ["other/x", "out/../other/x", "outside/x", "out/link/x"] {
        let error = program.receive(1, &[(name, "x")], 0).unwrap_err();
        assert!(error.contains(name), "{error}");
    }
    symlink(program.path("other/x"), program.path("out/to-file")).unwrap();
    program.receive(1, &[("out/to-file", "x")], 0).unwrap();
    assert_eq!(fs::read_dir(program.path("other")).unwrap().count(), 0);
    assert!(!program.path("outside").exists());
}

#[test]
fn calls_that_overlap_may_not_write_different_contents_to_one_path() {
    let mut program = Program::new();
    fs::create_dir(program.path("out")).unwrap();
    fs::write(program.path("out/same"), "own").unwrap();
    program.receive(1, &[("out/same", "first")], 0).unwrap();
    program.receive(1, &[("out/same", "first")], 0).unwrap();
    let error = program.receive(1, &[("out/new", ""), ("out/same", "second")], 0).unwrap_err();
    assert!(error.contains("different contents to") && error.contains("out/same"), "{error}");
    assert!(error.contains("allhands originals") && error.contains("--restore"), "{error}");
    assert_eq!([program.read("out/same"), program.read("out/new")], [Some("first".into()), None]);
    program.receiver.on_batch_opened(BatchId([2; 16]), file_clock(), None);
    program.receive(2, &[("out/same", "later")], 0).unwrap();
    assert_eq!(program.read("out/same").unwrap(), "later");
}

#[test]
fn file_that_cannot_be_finished_leaves_nothing_and_replaces_nothing() {
    let mut program = Program::new();
    program.receive(1, &[("out/file", "whole")], 0).unwrap();
    program.receiver.on_batch_opened(BatchId([2; 16]), file_clock(), None);
    assert!(program.receive(2, &[("out/file", "half")], 4).is_err());
    assert_eq!(program.read("out/file").unwrap(), "whole");
    assert_eq!(fs::read_dir(program.path("out")).unwrap().count(), 1);
}
