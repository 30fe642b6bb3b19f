//! The tasks of one call append to two files or write them anew, at random, and so does the user.
//! Their outcomes arrive in any order, some of them twice.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use allhands_common::codec;
use allhands_common::id::{BatchId, TaskId};
use allhands_common::outputs::{OutputFileInfo, Outputs};
use allhands_originals::{Keeper, Settings};
use proptest::prelude::*;

use super::support::originals;
use crate::outputs::appends::AppendId;
use crate::outputs::change::{Change, FileKind, file_clock, truncate_hash};
use crate::outputs::provenance::{Predecessors, Provenance};
use crate::outputs::{Destination, OutputReceiver};

const BATCH: BatchId = BatchId([1; 16]);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Way {
    Append,
    Anew,
    /// The task has read the file first.
    Update,
}

#[derive(Debug, Clone, Copy)]
enum Event {
    Arrive {
        file: usize,
        way: Way,
    },
    /// An earlier append arrives again, from another run of its task.
    Repeat(prop::sample::Index),
    UserAppends {
        file: usize,
    },
}

fn event() -> impl Strategy<Value = Event> {
    let way = prop_oneof![3 => Just(Way::Append), 2 => Just(Way::Anew), 1 => Just(Way::Update)];
    prop_oneof![
        5 => (0..2_usize, way).prop_map(|(file, way)| Event::Arrive { file, way }),
        1 => any::<prop::sample::Index>().prop_map(Event::Repeat),
        1 => (0..2_usize).prop_map(|file| Event::UserAppends { file }),
    ]
}

/// What a file should be like.
#[derive(Default)]
struct Expected {
    text: String,
    /// How the first task has written it.
    way: Option<Way>,
}

const fn task(index: u32) -> TaskId {
    TaskId { batch: BATCH, index }
}

/// Delivers one file of the task `index`, and returns whether the task succeeds.
fn deliver(
    receiver: &mut OutputReceiver,
    index: u32,
    path: &Path,
    kind: FileKind,
    text: &str,
) -> bool {
    let digest = truncate_hash(blake3::hash(text.as_bytes()));
    let contents = OutputFileInfo { bytes: text.len() as u64, digest, is_executable: false };
    let change = Change::File { contents, kind, is_private: false, seen_at: None };
    let mut list = Vec::new();
    codec::encode(&vec![change.to_entry(path)], &mut list).unwrap();
    let archive = [&(list.len() as u64).to_le_bytes(), &list[..], text.as_bytes()].concat();

    let provenance =
        Provenance { writer: task(index), predecessors: Predecessors::default(), archives: vec![] };
    let own = Some(Outputs::Inline(&archive));
    receiver.unpack(task(index), &provenance, own, &|_| unreachable!(), &|_| true).is_ok()
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn rows_are_joined_once_the_later_file_wins_and_all_else_conflicts(
        events in prop::collection::vec(event(), 1..12),
    ) {
        let directory = tempfile::tempdir().unwrap();
        let [folder, state] = ["folder", "state"].map(|name| directory.path().join(name));
        fs::create_dir(&folder).unwrap();
        let paths: [PathBuf; 2] = ["x", "y"].map(|name| folder.join(name));

        let settings = Settings { central: Some(state.clone()), ..Settings::default() };
        let keeper = Arc::new(Keeper::new(settings).into());
        let mut receiver = OutputReceiver::new(Destination::Folder(Arc::clone(&keeper)));
        receiver.allow([folder.clone()]);
        receiver.on_batch_opened(BATCH, file_clock(), None);

        let mut expected: [Expected; 2] = Default::default();
        let (mut appends, mut displaced) = (Vec::new(), Vec::new());
        for (index, event) in (0..).zip(events) {
            match event {
                Event::Arrive { file, way } => {
                    // All rows are equal, and all whole files differ.
                    let (kind, text) = match way {
                        Way::Append => (FileKind::Append(AppendId::new(task(index), 0, true)), "row\n".into()),
                        Way::Anew => (FileKind::Anew, format!("task {index}\n")),
                        Way::Update => (FileKind::Plain, format!("task {index}\n")),
                    };
                    let model = &mut expected[file];
                    let fits = model.way.is_none_or(|first| first == way && way != Way::Update);
                    prop_assert_eq!(deliver(&mut receiver, index, &paths[file], kind, &text), fits);

                    if fits && way == Way::Append {
                        model.text += &text;
                        appends.push((file, kind));
                    } else if fits {
                        displaced.push(std::mem::replace(&mut model.text, text));
                    }
                    model.way.get_or_insert(way);
                }
                Event::Repeat(which) if !appends.is_empty() => {
                    let (file, kind) = *which.get(&appends);
                    prop_assert!(deliver(&mut receiver, index, &paths[file], kind, "row\n"));
                }
                Event::Repeat(_) => {}
                Event::UserAppends { file } => {
                    let row = format!("user {index}\n");
                    let opened = File::options().append(true).create(true).open(&paths[file]);
                    opened.unwrap().write_all(row.as_bytes()).unwrap();
                    expected[file].text += &row;
                }
            }

            for (path, model) in paths.iter().zip(&expected) {
                prop_assert_eq!(&fs::read_to_string(path).unwrap_or_default(), &model.text);
            }
        }

        receiver.tidy();
        keeper.lock().close();
        let kept = originals(&[state, folder]);
        for text in displaced.iter().filter(|text| !text.is_empty()) {
            prop_assert!(kept.contains(text), "{:?} should be among {:?}", text, kept);
        }
    }
}
