//! The encoding of options, above all in the form that 0.1.5 has stored and still reads.

use super::encoding::Startup;
use super::placement::PlacedTree;
use super::released::{RawVariables, surroundings_digest};
use super::surroundings::{CommandLine, FolderEpoch, InitializerArguments, LogLevels};
use super::*;
use crate::codec;
use crate::log_level::Level;
use crate::named_fields::FieldMap;
use crate::path::PathBytes;
use crate::sorted::SortedMap;

const ID: &str = "abababababababababababababababababababababababababababababababab";

fn variables(all: &[(&str, &str)]) -> Variables {
    all.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect()
}

fn raw(all: &[(&str, &str)]) -> RawVariables {
    all.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect()
}

/// What a process would see: the last value of each name.
fn by_name(all: impl IntoIterator<Item = (String, impl AsRef<[u8]>)>) -> SortedMap<String, String> {
    let mut map = SortedMap::new();
    for (name, value) in all {
        map.insert(name, String::from_utf8_lossy(value.as_ref()).into_owned());
    }
    map
}

fn path(text: &str) -> PathBytes {
    PathBytes::from_bytes(text.as_bytes())
}

/// Every variable that a batch of 0.1.5 can have. These texts must not change.
fn released_batch() -> Variables {
    let listing = format!("{ID} 18446744073709551615");
    variables(&[
        ("OWN", "1"),
        ("ALLHANDS_ECHO", "1"),
        ("ALLHANDS_ISOLATION", "task"),
        ("ALLHANDS_AFFINITY", "000000000000007f"),
        ("ALLHANDS_CACHE_STEP", "upload 4294967295"),
        ("ALLHANDS_MANY_THREADS", "1"),
        ("ALLHANDS_SPECULATE", "1"),
        ("ALLHANDS_RESULT_REPLICAS", "3"),
        ("ALLHANDS_RERUN", "1"),
        ("ALLHANDS_FIRST_RUN", &TaskId { batch: Default::default(), index: 7 }.to_string()),
        ("ALLHANDS_DRIVER", "1"),
        ("ALLHANDS_OUTPUT_PATHS", "2f61002f62"),
        ("ALLHANDS_SHARED_PATHS", "2f62"),
        ("ALLHANDS_HOME_PATHS", "61002f682f61"),
        ("ALLHANDS_FOLDER_EPOCH", "010101010101010101010101 4"),
        ("ALLHANDS_FOLDER_TIME", "1700000000000000001"),
        ("ALLHANDS_REMOVALS", "0"),
        ("ALLHANDS_UMASK", "22"),
        ("ALLHANDS_PYTHON_TREE", "a\n1 2 /x"),
        ("ALLHANDS_PYTHON_TREE_LISTING", &listing),
        ("ALLHANDS_FILES_TREE", "b"),
        ("ALLHANDS_FILES_TREE_LISTING", &listing),
        ("ALLHANDS_LIBRARIES_TREE", "c"),
        ("ALLHANDS_LIBRARIES_TREE_LISTING", &listing),
        ("ALLHANDS_GLIBC_TREE", "d"),
        ("ALLHANDS_GLIBC_TREE_LISTING", &listing),
        ("ALLHANDS_PYTHON_RUN", "0123456789abcdef"),
        ("ALLHANDS_PYTHON_CODE", "0"),
        ("ALLHANDS_PYTHON_TREE_PATH", "2f6c6962"),
        ("ALLHANDS_MODULE_FOLDERS", "2f737263"),
        ("ALLHANDS_PYTHON_ACTIVATION", r#"["/conda", {}]"#),
        (
            "ALLHANDS_TEMPLATE",
            "ALLHANDS_PYTHON_EXECUTOR,ALLHANDS_PYTHON_INITIALIZER,ALLHANDS_PYTHON_TASKS_MAX,\
             ALLHANDS_PYTHON_PIPES,ALLHANDS_PYTHON_CHAIN",
        ),
        ("ALLHANDS_TEMPLATE_IMPORTS", ""),
        ("ALLHANDS_PYTHON_EXECUTOR", "000000000000007f"),
        ("ALLHANDS_PYTHON_INITIALIZER", ID),
        ("ALLHANDS_PYTHON_TASKS_MAX", "-1"),
        ("ALLHANDS_PYTHON_CHAIN", ""),
        ("ALLHANDS_DRIVER_COMMAND", "sh 'a b'"),
        ("ALLHANDS_DRIVER_COLLECTION", "5 2f62"),
        ("ALLHANDS_DRIVER_SAVES", "00ff"),
        ("ALLHANDS_DIRECTORY", "/home/é"),
        ("ALLHANDS_DIRECTORY_STAMP", "boot 1 2"),
        ("ALLHANDS_LIBRARY_PATH", "/a:/b"),
        ("ALLHANDS_STACK", "8388608"),
        ("ALLHANDS_COMMAND_LINE", "@2000"),
        ("ALLHANDS_SESSION", &format!("{} detached", &ID[..32])),
        ("ALLHANDS_LOG", "debug off 2"),
        ("ALLHANDS_GIVEN", ID),
        ("ALLHANDS_INITIALIZER", "aa-bb 0 4096 0102 <a as b>::c"),
        ("ALLHANDS_TOOLS", "0000"),
        ("ALLHANDS_COMMANDS", "1"),
    ])
}

#[test]
fn every_released_variable_becomes_a_field() {
    let options = BatchOptions::from(released_batch());
    let surroundings = &options.surroundings;

    assert_eq!(surroundings.variables, variables(&[("OWN", "1"), ("ALLHANDS_ECHO", "1")]));
    assert_eq!((options.isolation, options.affinity), (Some(Isolation::Task), Some(0x7f)));
    assert_eq!(options.cache_step, Some(CacheStep::Upload { task_us: u32::MAX }));
    assert_eq!(surroundings.files.outputs, [path("/a"), path("/b")]);
    assert_eq!(surroundings.files.in_home[0].real, path("/h/a"));
    assert_eq!(surroundings.files.epoch, Some(FolderEpoch { folder: [1; 12], number: 4 }));
    assert_eq!(surroundings.files.umask, Some(0o22));
    assert_eq!(surroundings.command_line, Some(CommandLine::Appended { bytes: 2000 }));
    assert!(surroundings.session.unwrap().is_detached && surroundings.python.has_template);

    let levels = LogLevels { of_log: Level::Debug, of_tracing: None, filter_changes: 2 };
    assert_eq!(surroundings.log_levels, Some(levels));
    let initializer = surroundings.initializer.as_ref().unwrap();
    assert_eq!(initializer.arguments, InitializerArguments::Inline(vec![1, 2].into()));
    assert_eq!((initializer.function.offset, &*initializer.label), (4096, "<a as b>::c"));
}

#[test]
fn released_batch_is_written_as_it_was_read() {
    let options = BatchOptions::from(released_batch());
    let mut bytes = Vec::new();
    codec::encode(&options, &mut bytes).unwrap();

    assert_eq!(by_name(codec::decode::<Variables>(&bytes).unwrap()), by_name(released_batch()));
    assert_eq!(codec::decode::<BatchOptions>(&bytes).unwrap(), options);
    assert!(bytes.len() <= options.encoded_bytes_max());
}

#[test]
fn other_spellings_of_released_variables_are_read_and_written() {
    for variable in [
        ("ALLHANDS_CACHE_STEP", "find"),
        ("ALLHANDS_CACHE_STEP", "reserve"),
        ("ALLHANDS_CACHE_STEP", "release"),
        ("ALLHANDS_CACHE_STEP", "store 7"),
        ("ALLHANDS_ISOLATION", "job"),
        ("ALLHANDS_DIRECTORY_HEX", "2f636166e9"),
        ("ALLHANDS_COMMAND_LINE", "610062"),
        ("ALLHANDS_SESSION", &ID[..32]),
        ("ALLHANDS_LOG", "trace warn 0"),
        ("ALLHANDS_INITIALIZER", &format!("s 1 2 @{ID}0900000000000000 load")),
    ] {
        let options = BatchOptions::from(variables(&[variable]));

        assert_eq!(options.surroundings.variables, [], "{variable:?}");
        assert_eq!(Variables::from(options), variables(&[variable]));
    }
}

#[test]
fn value_that_is_not_understood_reaches_its_executable_unchanged() {
    let others = variables(&[
        ("ALLHANDS_NEW", "1"),
        ("ALLHANDS_OPTIONS", "no Base64"),
        ("ALLHANDS_ISOLATION", "thread"),
        ("ALLHANDS_CACHE_STEP", "store"),
        ("ALLHANDS_LOG", "debug"),
        ("ALLHANDS_UMASK", "022"),
        ("ALLHANDS_PYTHON_TREE_PATH", ""),
        ("ALLHANDS_TEMPLATE", "ALLHANDS_PYTHON_EXECUTOR"),
    ]);
    let options = BatchOptions::from(others.clone());

    assert_eq!(options, Surroundings::with_variables(others.clone()).into());
    assert_eq!(Variables::from(options), others);
}

#[test]
fn later_of_two_values_counts() {
    let both = variables(&[("ALLHANDS_ISOLATION", "task"), ("ALLHANDS_ISOLATION", "job")]);
    assert_eq!(BatchOptions::from(both).isolation, Some(Isolation::Job));
}

#[test]
fn field_without_a_variable_travels_by_its_name() {
    let mut options = BatchOptions::default();
    options.surroundings.python.local_outputs = vec![PathBytes::from_bytes(&[0xe9; 60_000])];
    let encoded = Variables::from(options.clone());

    assert!(matches!(&encoded[..], [(name, _)] if name == "ALLHANDS_OPTIONS"));
    assert!(codec::encoded_bytes(&options).unwrap() <= options.encoded_bytes_max());
    assert_eq!(BatchOptions::from(encoded), options);
}

#[test]
fn fields_of_a_later_release_are_passed_on_and_inherited() {
    let mut later = FieldMap::default();
    later.insert("colour", &Some(3u8));
    let mut sent = BatchOptions::default();
    sent.surroundings.files.unknown = later;

    let received = BatchOptions::from(Variables::from(sent.clone()));
    let mut of_nested_call = BatchOptions::default();
    of_nested_call.inherit(&received);

    assert_eq!(of_nested_call, sent);
}

#[test]
fn call_inherits_each_field_and_variable_that_it_does_not_set() {
    let mut outer = BatchOptions::from(variables(&[("A", "outer"), ("B", "outer")]));
    outer.surroundings.python.run = Some("run".into());
    outer.surroundings.python.process.chain = Some("1.ab".into());
    let mut inner = BatchOptions::from(variables(&[("B", "inner")]));
    inner.surroundings.python.process.chain = Some(String::new());

    inner.inherit(&outer);

    assert_eq!(inner.surroundings.variables, variables(&[("A", "outer"), ("B", "inner")]));
    assert_eq!(inner.surroundings.python.run.as_deref(), Some("run"));
    assert_eq!(inner.surroundings.python.process.chain.as_deref(), Some(""));
}

#[test]
fn large_variables_count_once_towards_the_size() {
    let options = BatchOptions::from(variables(&[("LARGE", &"x".repeat(100_000))]));
    let exact = codec::encoded_bytes(&options).unwrap();

    assert!((exact..exact + 500).contains(&options.encoded_bytes_max()));
}

/// 0.1.5 has hashed the sorted variables that it had no field for, and then two of its fields.
#[test]
fn equal_calls_have_the_digest_of_the_release() {
    let batch = variables(&[
        ("Z", "1"),
        ("ALLHANDS_STACK", "8"),
        ("ALLHANDS_LOG", "debug"),
        ("ALLHANDS_SESSION", ID),
        ("ALLHANDS_ISOLATION", "job"),
        ("ALLHANDS_PYTHON_TREE", "python"),
        ("ALLHANDS_FILES_TREE", "files"),
        ("ALLHANDS_OUTPUT_PATHS", "2f61"),
        ("ALLHANDS_SHARED_PATHS", "2f62"),
        ("A", ""),
    ]);
    let texts = ["A", "", "ALLHANDS_SHARED_PATHS", "2f62", "ALLHANDS_STACK", "8", "Z", "1"];
    let hashed = [&texts[..], &["files", "2f61", ""]].concat().join("\0");

    let digest = surroundings_digest(&BatchOptions::from(batch).surroundings);
    assert_eq!(digest, blake3::hash(hashed.as_bytes()));
}

#[test]
fn stored_executable_gets_the_variables_of_a_released_worker() {
    let mut startup = Startup::default();
    startup.options.surroundings.python.has_template = true;
    startup.placement.is_template = true;
    startup.placement.view = Some(path("/w/x1"));
    startup.placement.trees.python = PlacedTree { prefix: Some(path("")), ..PlacedTree::default() };

    let released = variables(&[
        ("ALLHANDS_TEMPLATE", "serve"),
        ("ALLHANDS_TEMPLATE_LEFT_OUT", ""),
        ("ALLHANDS_WORKSPACE", ""),
        ("ALLHANDS_VIEW", "/w/x1"),
        ("ALLHANDS_PYTHON_TREE_ROOT", ""),
        ("ALLHANDS_PYTHON_TREE_COPY", ""),
        ("ALLHANDS_PYTHON_TREE_LIBRARIES", ""),
        ("ALLHANDS_FOLDER_ATTRIBUTES", "1"),
        ("ALLHANDS_DRIVER_HAS_SAVES", "1"),
    ]);
    let mut given = by_name(startup.into_variables());
    given.remove("ALLHANDS_PLACEMENT");
    assert_eq!(given, by_name(released));
}

#[test]
fn executor_understands_a_released_worker() {
    let Startup { options, placement } = Startup::from_variables(raw(&[
        ("ALLHANDS_STACK", "8"),
        ("ALLHANDS_TEMPLATE", "serve"),
        ("ALLHANDS_TEMPLATE_LEFT_OUT", "2 5"),
        ("ALLHANDS_WORKSPACE", ""),
        ("ALLHANDS_COVERED_PACKAGES", "/a:/b"),
        ("ALLHANDS_FILES_TREE_ROOT", ""),
        ("ALLHANDS_FILES_TREE_COPY", "/t/1"),
        ("ALLHANDS_FILES_TREE_LIBRARIES", ""),
        ("ALLHANDS_PYTHON_TREE_ERROR", "too large"),
    ]));

    assert_eq!(options.surroundings.stack_bytes, Some(8));
    assert!(placement.is_template && placement.workspace.is_none());
    assert_eq!(placement.left_out_packages, [2, 5]);
    assert_eq!(placement.covered_packages, [path("/a"), path("/b")]);
    let files =
        PlacedTree { prefix: Some(path("")), copy: Some(path("/t/1")), ..Default::default() };
    assert_eq!((&placement.trees.files, files.root()), (&files, None));
    assert_eq!(placement.trees.python.error.as_deref(), Some("too large"));
}

#[test]
fn embedded_executor_gets_only_named_fields_and_ignores_an_outer_task() {
    let mut startup = Startup::default();
    startup.options.isolation = Some(Isolation::Job);
    startup.placement.is_embedded = true;
    let own = startup.clone().into_variables();
    let names: Vec<_> = own.iter().map(|(name, _)| name.as_str()).collect();
    assert_eq!(names, ["ALLHANDS_OPTIONS", "ALLHANDS_PLACEMENT"]);

    let of_outer_task = raw(&[("ALLHANDS_STACK", "8"), ("ALLHANDS_WORKSPACE", "/w")]);
    assert_eq!(Startup::from_variables([of_outer_task, own].concat()), startup);
}

#[test]
fn stored_job_gives_its_program_a_context() {
    let mut settings = raw(&[
        ("RUST_LOG", "info"),
        ("ALLHANDS_DRIVER_CHECKPOINTS", ":out:/b"),
        ("ALLHANDS_DRIVER_ID", "17"),
    ]);
    let context = RunContext::take_from(&mut settings);

    assert_eq!(settings, raw(&[("RUST_LOG", "info")]));
    assert_eq!(context.checkpoints, [path("out"), path("/b")]);
    let released = raw(&[("ALLHANDS_DRIVER_ID", "17"), ("ALLHANDS_DRIVER_CHECKPOINTS", "out:/b")]);
    assert_eq!(context.into_variables(), released);
}
