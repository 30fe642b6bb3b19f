//! Overlapping tasks and a simulated user change a folder at random, on a [weak
//! disk](super::simulated_disk). Meanwhile the program is killed, the disk fills up, and the power
//! fails. `tests/planted.sh` shows that this test finds bugs.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use allhands_originals::disk::Disk;
use allhands_originals::{ChangeKind, JobRecord, Settings, finish_interrupted_in};
use allhands_store::folder::ORIGINALS_DIRECTORY;
use proptest::bool::weighted;
use proptest::prelude::*;
use proptest::{option, prop_oneof};
use rustix::fs::RenameFlags;
use tempfile::TempDir;

use super::simulated_disk::{SimulatedDisk, Weaknesses, kill};
use super::support::{Call, Changes, Job, Node, Tree, originals, read_tree};

/// Only tasks use the last one. The long one is cut within a character after 100 bytes.
const NAMES: [&str; 8] = [
    "x",
    "y",
    "d/x",
    "d/e/x",
    "X",
    "D/x",
    "測測測測測測測測測測測測測測測測測測測測測測測測測測測測測測測測測測",
    "a:b",
];

/// A file's location: the index of a folder, and the index of a file in it.
type Place = (usize, usize);

#[derive(Debug, Clone, Copy)]
enum Edit {
    Write(Place),
    /// A user renames a new file over the old one, as editors do. A task only touches the file.
    Save(Place),
    Rename(Place, usize),
    Remove(Place),
    /// Removes the directory of the file, with all that is in it.
    RemoveDirectory(Place),
}

/// The faults to inject. Each `u32` is the index of the disk operation before which that fault
/// happens.
#[derive(Debug, Clone, Copy, Default)]
struct Faults {
    full_disk: Option<u32>,
    kill: Option<u32>,
    user_writes: Option<UserWrites>,
    /// Somebody runs `allhands originals` on another machine, if the disk has one.
    other_machine: Option<u32>,
}

/// The user writes a file before each of some disk operations in a row.
#[derive(Debug, Clone, Copy)]
struct UserWrites {
    start: Moment,
    count: u32,
    file: usize,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Moment {
    Operation(u32),
    /// A file is checked and then renamed, so a write between the two is the hardest case. Among
    /// all operations, hardly a run would hit that of a step which is being undone.
    Rename(u32),
}

/// The outcomes of running tasks arrive together. If the program is killed meanwhile, the user may
/// write a file before the next program starts, and that program may be killed too.
#[derive(Debug, Clone, Copy, Default)]
struct Arrival {
    /// The position of the first, counted from the newest call.
    first: usize,
    count: usize,
    faults: Faults,
    /// With this seed, the power fails at the kill, or else after the arrival.
    power_cut: Option<u64>,
    then_user_writes: Option<usize>,
    next_kill: Option<u32>,
}

#[derive(Debug, Clone)]
enum Event {
    User(Edit),
    Call(Vec<Edit>),
    Arrive(Arrival),
    /// A call, and then an arrival.
    Run(Vec<Edit>, Arrival),
    /// The program ends in order, and the next one starts.
    Restart,
}

fn edit() -> impl Strategy<Value = Edit> {
    let name = || prop_oneof![6 => 0..4_usize, 3 => 4..NAMES.len() - 1, 1 => 0..NAMES.len()];
    let place = move || (prop_oneof![4 => Just(0), 1 => Just(1)], name());
    prop_oneof![
        4 => place().prop_map(Edit::Write),
        1 => place().prop_map(Edit::Save),
        3 => (place(), name()).prop_map(|(from, to)| Edit::Rename(from, to)),
        1 => place().prop_map(Edit::Remove),
        1 => place().prop_map(Edit::RemoveDirectory),
    ]
}

fn arrival() -> impl Strategy<Value = Arrival> {
    let operation = || prop_oneof![0..20_u32, 0..60_u32];
    let sometimes = move || option::weighted(0.3, operation());
    let start =
        prop_oneof![operation().prop_map(Moment::Operation), (0..12_u32).prop_map(Moment::Rename),];
    let user_writes = (start, prop_oneof![Just(1), 2..12_u32], 0..4_usize)
        .prop_map(|(start, count, file)| UserWrites { start, count, file });
    let user_writes = option::weighted(0.4, user_writes);
    let faults = (sometimes(), sometimes(), user_writes, sometimes()).prop_map(
        |(full_disk, kill, user_writes, other_machine)| Faults {
            full_disk,
            kill,
            user_writes,
            other_machine,
        },
    );
    let tasks =
        (prop_oneof![2 => Just(0), 1 => 0..3_usize], prop_oneof![2 => Just(1), 1 => 2..4_usize]);
    let after =
        (option::weighted(0.25, any::<u64>()), option::weighted(0.3, 0..4_usize), sometimes());
    (tasks, faults, after).prop_map(
        |((first, count), faults, (power_cut, then_user_writes, next_kill))| Arrival {
            first,
            count,
            faults,
            power_cut,
            then_user_writes,
            next_kill,
        },
    )
}

fn event() -> impl Strategy<Value = Event> {
    let edits = || prop::collection::vec(edit(), 1..5);
    prop_oneof![
        3 => edit().prop_map(Event::User),
        4 => edits().prop_map(Event::Call),
        2 => arrival().prop_map(Event::Arrive),
        5 => (edits(), arrival()).prop_map(|(edits, arrival)| Event::Run(edits, arrival)),
        1 => Just(Event::Restart),
    ]
}

/// None, one, or several.
fn weaknesses() -> impl Strategy<Value = Weaknesses> {
    let one = (0..12_usize).prop_map(|which| std::array::from_fn(|at| at == which));
    let chosen = prop_oneof![one, prop::array::uniform11(weighted(0.4))];
    chosen.prop_map(|has: [bool; 11]| Weaknesses {
        ignores_exchange: has[0],
        lacks_flags: has[1],
        lacks_links: has[2],
        lacks_unnamed_files: has[3],
        ignores_case: has[4],
        refuses_names: has[5],
        renumbers: has[6],
        has_local_locks: has[7],
        maps_owner: has[8],
        clock_minutes_ahead: i8::from(has[9]) - i8::from(has[10]),
    })
}

/// The simulated user. Every text that it writes is unique.
struct User {
    disk: &'static SimulatedDisk,
    text_count: usize,
    /// The texts that the user has written, and has not destroyed.
    texts: BTreeSet<String>,
    /// The files that the user has written while a task's outputs were arriving.
    recent_writes: Tree,
    /// The texts that the user has written between two disk operations of a program.
    racing_texts: BTreeSet<String>,
}

impl User {
    /// Each text has a different length, so an edit shows even if the file's time does not change.
    fn new_text(&mut self, author: &str) -> String {
        self.text_count += 1;
        format!("{author}{}.", "-".repeat(self.text_count))
    }

    fn give_up(&mut self, path: &Path) {
        self.texts.remove(&fs::read_to_string(self.disk.resolve(path)).unwrap_or_default());
    }

    fn write(&mut self, path: &Path, is_in_place: bool) -> String {
        let text = self.new_text("user");
        self.give_up(path);
        self.disk.write_as_user(path, &text, is_in_place);
        self.texts.insert(text.clone());
        self.recent_writes.insert(fold(self.disk, path), Node::File(text.clone()));
        text
    }
}

/// Gives the paths that the disk takes for one the same spelling.
fn fold(disk: &SimulatedDisk, path: &Path) -> PathBuf {
    match disk.weaknesses.ignores_case {
        true => path.as_os_str().to_ascii_lowercase().into(),
        false => path.into(),
    }
}

struct World {
    _directories: [TempDir; 2],
    disk: &'static SimulatedDisk,
    /// The shared folders. The second is on another file system, if this machine has one.
    roots: Vec<PathBuf>,
    settings: Settings,
    /// Whether the tasks are whole programs, which `allhands collect` fetches.
    is_collected: bool,
    job: Option<Job>,
    running: Vec<Call>,
    user: Rc<RefCell<User>>,
}

impl World {
    fn new(weaknesses: Weaknesses, has_central: bool, is_collected: bool) -> Self {
        let other = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
        let directories = [tempfile::tempdir().unwrap(), other.unwrap()];
        let tops = Vec::from_iter(directories.iter().map(|it| it.path().canonicalize().unwrap()));
        let roots = Vec::from_iter(tops.iter().map(|top| top.join("folder")));
        let disk = SimulatedDisk::start(weaknesses, tops);
        let central = has_central.then(|| roots[0].with_file_name("state"));
        let settings = Settings { central, ..Settings::default() };
        let user = User {
            disk,
            text_count: 0,
            texts: BTreeSet::new(),
            recent_writes: Tree::new(),
            racing_texts: BTreeSet::new(),
        };
        let world = Self {
            _directories: directories,
            disk,
            job: Some(Job::new(&settings, &roots)),
            roots,
            settings,
            is_collected,
            running: Vec::new(),
            user: Rc::new(user.into()),
        };
        for place in [(0, 0), (0, 1), (0, 2), (0, 6), (1, 0)] {
            world.user.borrow_mut().write(&world.path(place), true);
        }
        world
    }

    fn path(&self, (root, name): Place) -> PathBuf {
        self.roots[root].join(NAMES[name])
    }

    fn folded(&self, tree: &Tree) -> Tree {
        tree.iter().map(|(path, node)| (fold(self.disk, path), node.clone())).collect()
    }

    /// The directories in which a later program or the `allhands` command looks for originals.
    fn known_directories(&self) -> Vec<PathBuf> {
        self.settings.central.iter().chain(&self.roots).cloned().collect()
    }

    fn edit_as_user(&self, edit: Edit) {
        let (mut user, disk) = (self.user.borrow_mut(), self.disk);
        let path = |(root, name): Place| self.path((root, name % (NAMES.len() - 1)));
        match edit {
            Edit::Write(place) => _ = user.write(&path(place), true),
            Edit::Save(place) => _ = user.write(&path(place), false),
            Edit::Rename(from, to) => {
                let [from, to] = [from, (from.0, to)].map(|place| disk.resolve(&path(place)));
                if from.exists() && from != to && to.parent().unwrap().exists() {
                    user.give_up(&to);
                    disk.rename(&from, &to, RenameFlags::empty()).unwrap();
                    disk.sync_for_user(&to);
                }
            }
            Edit::Remove(place) | Edit::RemoveDirectory(place) => {
                user.give_up(&path(place));
                _ = disk.remove_file(&path(place));
            }
        }
    }

    fn call(&mut self, edits: &[Edit]) {
        let mut call = self.job.as_mut().unwrap().call(self.is_collected);
        let mut tree = call.seen.clone();
        let mut touched = Vec::new();
        for edit in edits {
            let written = match *edit {
                Edit::Write(place) => {
                    Some((self.path(place), Node::File(self.user.borrow_mut().new_text("task"))))
                }
                Edit::Save(place) => {
                    touched.push(self.path(place));
                    None
                }
                Edit::Rename(from, to) => {
                    tree.remove(&self.path(from)).map(|it| (self.path((from.0, to)), it))
                }
                Edit::Remove(place) => tree.remove(&self.path(place)).and(None),
                Edit::RemoveDirectory(place) => {
                    tree.retain(|path, _| !path.starts_with(self.path(place).parent().unwrap()));
                    None
                }
            };
            if let Some((path, file)) = written {
                insert(&mut tree, &path, file);
            }
        }
        let is_changed =
            |path: &&PathBuf| call.seen.get(*path) != tree.get(*path) || touched.contains(path);
        let changed = call.seen.keys().chain(tree.keys()).filter(is_changed);
        call.changes = changed.map(|path| (path.clone(), tree.get(path).cloned())).collect();
        self.running.push(call);
    }

    /// What `changes` make of a folded tree.
    fn with_changes(&self, mut tree: Tree, changes: &Changes) -> Tree {
        for (path, _) in changes.iter().rev().filter(|(_, node)| node.is_none()) {
            let path = fold(self.disk, path);
            if !tree.keys().any(|other| other.parent() == Some(&path)) {
                tree.remove(&path);
            }
        }
        for (path, node) in changes {
            node.clone()
                .into_iter()
                .for_each(|node| insert(&mut tree, &fold(self.disk, path), node));
        }
        tree
    }

    /// Whether the task has left a name that the disk cannot hold.
    fn has_bad_name(&self, Call { seen, changes, .. }: &Call) -> bool {
        let mut after = seen.clone();
        for (path, node) in changes {
            after.remove(path);
            after.extend(node.clone().map(|node| (path.clone(), node)));
        }
        after.retain(|_, node| *node != Node::Directory);
        self.folded(&after).len() < after.len()
            || self.disk.weaknesses.refuses_names && after.keys().any(|path| path.ends_with("a:b"))
    }

    /// Runs `work` with faults. Returns `None` if it is killed.
    fn suffer<T>(&self, faults: Faults, files: &[PathBuf], work: impl FnOnce() -> T) -> Option<T> {
        let (user, files, disk) = (Rc::clone(&self.user), files.to_vec(), self.disk);
        let directories = self.known_directories();
        let (mut operations, mut renames) = (0.., 0..);
        let mut writes_left = 0;
        let hook = move |renamed_to: Option<&Path>| {
            let number = operations.next();
            let rename = renamed_to.and_then(|_| renames.next());
            let now = [number.map(Moment::Operation), rename.map(Moment::Rename)];
            if let Some(writes) = faults.user_writes.filter(|it| now.contains(&Some(it.start))) {
                writes_left = writes.count;
            }

            if let Some(UserWrites { file, .. }) = faults.user_writes.filter(|_| writes_left > 0) {
                writes_left -= 1;
                let (path, is_in_place) = (&files[file % files.len()], file % 2 == 0);
                // No program can notice a file that appears just before its plain rename.
                let is_target = renamed_to.is_some_and(|to| fold(disk, to) == fold(disk, path));
                if !is_target || is_in_place && disk.stat(path).is_ok() {
                    let mut user = user.borrow_mut();
                    let text = user.write(path, is_in_place);
                    user.racing_texts.insert(text);
                }
            }
            if faults.other_machine == number && disk.weaknesses.has_local_locks {
                disk.on_other_machine(|| recover(&directories));
            }
            if faults.kill == number {
                kill();
            }
            if faults.full_disk == number { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
        };
        disk.run(Box::new(hook), work)
    }

    /// `is_fresh` says that nothing has happened since the newest call.
    fn arrive(&mut self, arrival: Arrival, is_fresh: bool) {
        let Arrival { first, count, faults, power_cut, then_user_writes, next_kill } = arrival;
        let Some(first) = first.checked_rem(self.running.len()) else { return };
        let end = self.running.len() - first;
        let calls: Vec<_> = self.running.drain(end.saturating_sub(count)..end).collect();
        let is_file =
            |path: &&PathBuf| NAMES[..NAMES.len() - 1].iter().any(|it| path.ends_with(it));
        let files = calls.iter().flat_map(|call| call.changes.keys()).filter(is_file);
        let files = Vec::from_iter(files.cloned().chain([self.path((0, 0))]));
        let before = self.folded(&read_tree(&self.roots));
        self.user.borrow_mut().recent_writes.clear();
        let mut job = self.job.take().unwrap();
        let (outcomes, mut job) =
            self.suffer(faults, &files, || (job.deliver(&calls), job)).unzip();
        if let Some(seed) = power_cut {
            self.suffer(Faults::default(), &files, || job.take().map(|_job| kill()));
            self.disk.cut_power(seed);
        }
        let directories = self.known_directories();
        if job.is_none() {
            self.running.clear();
            if let Some(which) = then_user_writes {
                self.user.borrow_mut().write(&files[which % files.len()], true);
            }
            let faults = Faults { kill: next_kill, ..Faults::default() };
            let is_killed = self.suffer(faults, &files, || recover(&directories)).is_none();
            power_cut.filter(|_| is_killed).inspect(|seed| self.disk.cut_power(!seed));
        }
        recover(&directories);
        power_cut.inspect(|_| self.remove_scratch_names());
        self.job = job.or_else(|| Some(Job::new(&self.settings, &self.roots)));
        self.check_nothing_is_lost();

        let is_undisturbed = faults.full_disk.is_none() && faults.user_writes.is_none();
        if let (Some([outcome]), [call]) = (outcomes.as_deref(), &calls[..])
            && is_fresh
            && first == 0
            && is_undisturbed
        {
            let is_right = match outcome {
                Err(error) => self.has_bad_name(call) && error.contains("cannot hold that name"),
                Ok(is_applied) => *is_applied && !self.has_bad_name(call),
            };
            assert!(is_right, "only a name should fail an undisturbed task: {outcome:?} {call:?}");
        }
        if power_cut.is_none() {
            self.check_folder(&before, &calls, outcomes.as_deref());
        }
    }

    fn check_folder(
        &self,
        before: &Tree,
        calls: &[Call],
        outcomes: Option<&[Result<bool, String>]>,
    ) {
        let spelled = read_tree(&self.roots);
        let after = self.folded(&spelled);
        let recent_writes = self.user.borrow().recent_writes.clone();
        // Bit `n` of `applied` stands for the call `n`.
        let is_result_of = |applied: usize| {
            let calls = calls.iter().enumerate().filter(|(at, _)| applied >> at & 1 == 1);
            let expected =
                calls.fold(before.clone(), |tree, (_, it)| self.with_changes(tree, &it.changes));
            let is_compared =
                |path: &&PathBuf| !recent_writes.keys().any(|it| it.starts_with(path));
            let mut paths = after.keys().chain(expected.keys()).filter(is_compared);
            paths.all(|path| after.get(path) == expected.get(path))
        };
        let is_as_told = match outcomes {
            Some(all) => is_result_of(
                (0..).zip(all).map(|(at, it)| usize::from(*it == Ok(true)) << at).sum(),
            ),
            None => (0..1 << calls.len()).any(is_result_of),
        };
        assert!(
            is_as_told,
            "all or no changes should apply: {outcomes:?} {calls:?}\n{before:?}\n{after:?}"
        );
        for (path, node) in recent_writes.iter().filter(|_| outcomes.is_some()) {
            assert_eq!(
                after.get(path),
                Some(node),
                "an edit that the user made while outputs arrived should not be overwritten"
            );
        }
        if let [Call { seen, changes, .. }] = calls {
            let folded = self.folded(seen);
            for (spelled, path) in changes.keys().map(|path| (path, fold(self.disk, path))) {
                let is_users = match before.get(&path) {
                    Some(Node::File(text)) => !text.starts_with("task"),
                    Some(Node::Directory) => false,
                    None => {
                        !self.is_collected
                            && changes[spelled].is_some()
                            && matches!(seen.get(spelled), Some(Node::File(_)))
                    }
                };
                let is_unseen = is_users && before.get(&path) != folded.get(&path);
                assert!(
                    !is_unseen
                        || recent_writes.contains_key(&path)
                        || after.get(&path) == before.get(&path),
                    "a task that has not seen the user's edit of {path:?} should not overwrite it"
                );
            }
        }
        for path in spelled.keys() {
            let made_in = self.disk.made_in(path);
            assert!(
                !made_in.iter().any(|name| name == ORIGINALS_DIRECTORY),
                "{path:?} should have the access list of its own directory"
            );
        }
    }

    /// A power cut may leave these, and they keep their directories from being removed.
    fn remove_scratch_names(&self) {
        let prefix = format!("{ORIGINALS_DIRECTORY}.");
        let mut unseen = Vec::from_iter(self.roots.iter().map(|root| (root.clone(), false)));
        let mut found = Vec::new();
        while let Some((path, is_scratch)) = unseen.pop() {
            for name in self.disk.list(&path).unwrap_or_default() {
                unseen.push((
                    path.join(&name),
                    is_scratch || name.to_string_lossy().starts_with(&prefix),
                ));
            }
            found.extend(is_scratch.then_some(path));
        }
        for path in found.iter().rev() {
            self.disk.remove_file(path).or_else(|_| self.disk.remove_directory(path)).unwrap();
        }
    }

    fn texts_in_folder(&self) -> impl Iterator<Item = String> {
        let text = |node| if let Node::File(text) = node { Some(text) } else { None };
        read_tree(&self.roots).into_values().filter_map(text)
    }

    fn check_nothing_is_lost(&self) {
        let found = self.texts_in_folder().chain(originals(&self.known_directories())).collect();
        let lost = Vec::from_iter(self.user.borrow().texts.difference(&found).cloned());
        assert!(
            lost.is_empty(),
            "no text that the user wrote should be lost, but these were: {lost:?}"
        );
    }

    /// Restores the originals of every job, one path after the other, and checks that each text of
    /// the user reappears.
    fn check_all_can_be_put_back(&mut self) {
        self.job = None;
        let mut missing = self.user.borrow().texts.clone();
        self.texts_in_folder().for_each(|text| _ = missing.remove(&text));
        for job in JobRecord::find_all(&self.known_directories()) {
            let files = job.changes().unwrap().files;
            for file in files.iter().filter(|file| file.original.is_some()) {
                // The user has edited a task's file as that was taken back, and then saved a newer
                // one. The edit cannot be told from a damaged file of the task, so it is only listed.
                if file.kind == ChangeKind::Unknown
                    && file.path.extension() == Some("slot".as_ref())
                {
                    let text = fs::read_to_string(&file.path).unwrap();
                    if self.user.borrow().racing_texts.contains(&text) {
                        missing.remove(&text);
                    }
                    continue;
                }

                // With the path empty, the newest original comes first, and then the one before it.
                if files.iter().find(|it| it.path == file.path && it.original.is_some())
                    == Some(file)
                {
                    self.user.borrow_mut().give_up(&file.path);
                    _ = self.disk.remove_file(&file.path);
                }
                job.restore(&self.settings, |path| path == file.path).unwrap();
                self.texts_in_folder().for_each(|text| _ = missing.remove(&text));
            }
        }
        assert!(
            missing.is_empty(),
            "every text of the user should be restorable, but not these: {missing:?}"
        );
        self.disk.cut_power(0);
        self.check_nothing_is_lost();
    }
}

impl Drop for World {
    fn drop(&mut self) {
        self.job = None;
        self.disk.stop();
    }
}

fn recover(directories: &[PathBuf]) {
    directories.iter().for_each(|directory| _ = finish_interrupted_in(directory));
}

/// Adds a node, and the directories between it and its folder.
fn insert(tree: &mut Tree, path: &Path, node: Node) {
    let parents = path.ancestors().skip(1).take_while(|parent| !parent.ends_with("folder"));
    tree.extend(parents.map(|parent| (parent.into(), Node::Directory)));
    tree.insert(path.into(), node);
}

#[test]
fn task_on_two_disks_is_not_half_applied_after_two_kills() {
    let weaknesses = Weaknesses { ignores_case: true, ..Weaknesses::default() };
    for (kill, next_kill) in (38..48).flat_map(|kill| (2..6).map(move |next| (kill, Some(next)))) {
        let mut world = World::new(weaknesses, true, false);
        world.call(&[Edit::Rename((0, 1), 0), Edit::Write((1, 1))]);

        let faults = Faults { kill: Some(kill), ..Faults::default() };
        world.arrive(Arrival { count: 1, faults, next_kill, ..Arrival::default() }, true);
    }
}

#[test]
fn file_of_a_task_that_a_power_cut_has_damaged_is_not_put_back() {
    for seed in 0..100 {
        let mut world = World::new(Weaknesses::default(), false, false);
        let arrival = Arrival { count: 1, ..Arrival::default() };
        world.call(&[Edit::Write((0, 1))]);
        world.arrive(arrival, true);

        // The second task replaces this edit, so that the path has two originals.
        world.edit_as_user(Edit::Write((0, 1)));
        world.call(&[Edit::Write((0, 1))]);
        world.arrive(Arrival { power_cut: Some(seed), ..arrival }, true);
        world.check_all_can_be_put_back();
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, max_shrink_iters: 1000, ..ProptestConfig::default() })]

    #[test]
    fn tasks_arrive_whole_and_every_original_can_be_put_back(
        events in prop::collection::vec(event(), 1..14),
        weaknesses in weaknesses(),
        has_central in any::<bool>(),
        is_collected in weighted(0.2),
    ) {
        let mut world = World::new(weaknesses, has_central, is_collected);
        for event in events {
            match event {
                Event::User(edit) => world.edit_as_user(edit),
                Event::Call(edits) => world.call(&edits),
                Event::Arrive(arrival) => world.arrive(arrival, false),
                Event::Run(edits, arrival) => {
                    world.call(&edits);
                    world.arrive(arrival, true);
                }
                Event::Restart => {
                    world.running.clear();
                    world.job = Some(Job::new(&world.settings, &world.roots));
                }
            }
        }
        world.check_all_can_be_put_back();
    }
}
