//! The environment variables in which releases up to 0.1.5 have told tasks about their
//! surroundings. No other Rust or Python code knows them.
//!
//! * They are *read*, because stored logs and jobs have them, and processes of 0.1.5 send them.
//! * They are *written*, because stored executables and start scripts need them, and so do the
//!   daemons of 0.1.5 in a cluster that is being upgraded. Python's start script, `launch.sh`,
//!   reads some of them too, since a shell cannot decode named fields.
//!
//! Each table serves both directions. The tables are closed: a new field gets no variable.

mod formats;

use alloc::string::String;
use alloc::vec::Vec;
use core::mem;

use self::formats::*;
use super::placement::PlacedTree;
use super::surroundings::{Driver, Files, Python, PythonProcess};
use super::{BatchOptions, Placement, RunContext, Surroundings, Trees, Variables};
use crate::hex;
use crate::sorted::SortedMap;

/// Pairs of name and value. A value need not be UTF-8.
pub type RawVariables = Vec<(String, Vec<u8>)>;

/// The line with which a start script refuses a worker that could not copy the job's libraries. A
/// worker of 0.1.5 leaves that check to the script.
pub const LIBRARIES_CHECK: &str = r#"[ -z "${ALLHANDS_LIBRARIES_TREE_ERROR:-}" ] || { echo "$ALLHANDS_LIBRARIES_TREE_ERROR" >&2; exit 78; }"#;

/// A program that can be a template lists the variables of [`PythonProcess`]. One that lists others
/// is older than 0.1.5, and its executors start without a template.
const FORK_VARIABLES: &str = "ALLHANDS_PYTHON_EXECUTOR,ALLHANDS_PYTHON_INITIALIZER,\
    ALLHANDS_PYTHON_TASKS_MAX,ALLHANDS_PYTHON_PIPES,ALLHANDS_PYTHON_CHAIN";

fn options_table(table: &mut Table<'_>, options: &mut BatchOptions) {
    table.row("ALLHANDS_ISOLATION", &mut options.isolation, ISOLATION);
    table.row("ALLHANDS_AFFINITY", &mut options.affinity, AFFINITY);
    table.row("ALLHANDS_CACHE_STEP", &mut options.cache_step, CACHE_STEP);
    table.flag("ALLHANDS_MANY_THREADS", &mut options.supports_many_threads, "1");
    table.flag("ALLHANDS_SPECULATE", &mut options.speculates, "1");
    table.row("ALLHANDS_RESULT_REPLICAS", &mut options.replicas, plain());
    table.flag("ALLHANDS_RERUN", &mut options.is_rerun, "1");
    table.row("ALLHANDS_FIRST_RUN", &mut options.first_run, plain());
    table.flag("ALLHANDS_DRIVER", &mut options.is_driver, "1");

    let Surroundings { files, trees, python, driver, .. } = &mut options.surroundings;
    let Files { outputs, shared, in_home, epoch, changed_at_ns, removal_count, umask, .. } = files;
    table.row("ALLHANDS_OUTPUT_PATHS", outputs, HEX_PATHS);
    table.row("ALLHANDS_SHARED_PATHS", shared, HEX_PATHS);
    table.row("ALLHANDS_HOME_PATHS", in_home, HOME_PATHS);
    table.row("ALLHANDS_FOLDER_EPOCH", epoch, EPOCH);
    table.row("ALLHANDS_FOLDER_TIME", changed_at_ns, plain());
    table.row("ALLHANDS_REMOVALS", removal_count, plain());
    table.row("ALLHANDS_UMASK", umask, OCTAL);

    let Trees { python: of_python, files, libraries, glibc, .. } = trees;
    for (stamp, listing, tree) in [
        ("ALLHANDS_PYTHON_TREE", "ALLHANDS_PYTHON_TREE_LISTING", of_python),
        ("ALLHANDS_FILES_TREE", "ALLHANDS_FILES_TREE_LISTING", files),
        ("ALLHANDS_LIBRARIES_TREE", "ALLHANDS_LIBRARIES_TREE_LISTING", libraries),
        ("ALLHANDS_GLIBC_TREE", "ALLHANDS_GLIBC_TREE_LISTING", glibc),
    ] {
        table.row(stamp, &mut tree.stamp, plain());
        table.row(listing, &mut tree.listing, LISTING);
    }

    let Python { run, reload_count, import_path, module_folders, activation, .. } = python;
    table.row("ALLHANDS_PYTHON_RUN", run, plain());
    table.row("ALLHANDS_PYTHON_CODE", reload_count, plain());
    table.row("ALLHANDS_PYTHON_TREE_PATH", import_path, HEX_PATHS);
    table.row("ALLHANDS_MODULE_FOLDERS", module_folders, HEX_PATHS);
    table.row("ALLHANDS_PYTHON_ACTIVATION", activation, plain());
    table.flag("ALLHANDS_TEMPLATE", &mut python.has_template, FORK_VARIABLES);
    table.row("ALLHANDS_TEMPLATE_IMPORTS", &mut python.template_imports, plain());

    let PythonProcess { pool, initializer_digest, tasks_max, chain, .. } = &mut python.process;
    table.row("ALLHANDS_PYTHON_EXECUTOR", pool, plain());
    table.row("ALLHANDS_PYTHON_INITIALIZER", initializer_digest, plain());
    table.row("ALLHANDS_PYTHON_TASKS_MAX", tasks_max, plain());
    table.row("ALLHANDS_PYTHON_CHAIN", chain, plain());

    let Driver { command, collection, saves, .. } = driver;
    table.row("ALLHANDS_DRIVER_COMMAND", command, plain());
    table.row("ALLHANDS_DRIVER_COLLECTION", collection, plain());
    table.row("ALLHANDS_DRIVER_SAVES", saves, HEX);

    // The first row leaves a directory that is not UTF-8 to the second.
    let surroundings = &mut options.surroundings;
    table.row("ALLHANDS_DIRECTORY", &mut surroundings.directory, UTF8_PATH);
    table.row("ALLHANDS_DIRECTORY_HEX", &mut surroundings.directory, HEX_PATH);
    table.row("ALLHANDS_DIRECTORY_STAMP", &mut surroundings.directory_stamp, plain());
    table.row("ALLHANDS_LIBRARY_PATH", &mut surroundings.library_path, plain());
    table.row("ALLHANDS_STACK", &mut surroundings.stack_bytes, plain());
    table.row("ALLHANDS_COMMAND_LINE", &mut surroundings.command_line, COMMAND_LINE);
    table.row("ALLHANDS_SESSION", &mut surroundings.session, SESSION);
    table.row("ALLHANDS_LOG", &mut surroundings.log_levels, LOG_LEVELS);
    table.row("ALLHANDS_GIVEN", &mut surroundings.inputs_digest, DIGEST);
    table.row("ALLHANDS_INITIALIZER", &mut surroundings.initializer, INITIALIZER);
    table.row("ALLHANDS_TOOLS", &mut surroundings.tools, HEX);
    table.flag("ALLHANDS_COMMANDS", &mut surroundings.runs_commands, "1");
}

fn placement_table(table: &mut Table<'_>, placement: &mut Placement) {
    // Stored executables and start scripts take an empty variable for an answer, and a missing one
    // for a worker that is too old. Without the last two, those of 0.1.5 refuse the worker.
    table.preset("ALLHANDS_WORKSPACE", "");
    table.preset("ALLHANDS_FOLDER_ATTRIBUTES", "1");
    table.preset("ALLHANDS_DRIVER_HAS_SAVES", "1");
    if placement.is_template {
        table.preset("ALLHANDS_TEMPLATE_LEFT_OUT", "");
    }

    table.row("ALLHANDS_EXECUTOR_STORE", &mut placement.store, PATH);
    table.row("ALLHANDS_OPEN_FILES", &mut placement.open_files_max, plain());
    table.row("ALLHANDS_WORKER_COMMAND", &mut placement.worker_command, PATH);
    table.row("ALLHANDS_WORKER_PATH", &mut placement.worker_path, PREFIX_PATH);
    table.row("ALLHANDS_WORKSPACE", &mut placement.workspace, PATH);
    table.row("ALLHANDS_VIEW", &mut placement.view, PATH);
    table.row("ALLHANDS_MOUNT_HOLDER", &mut placement.mount_holder, plain());
    table.row("ALLHANDS_FOLDER_SOCKET", &mut placement.folder_socket, PATH);
    table.row("ALLHANDS_RELOCATES", &mut placement.relocation_reason, plain());
    table.row("ALLHANDS_COMMAND_LIBRARIES", &mut placement.command_library_path, plain());
    table.row("ALLHANDS_COVERED_PACKAGES", &mut placement.covered_packages, PATH_LIST);
    table.flag("ALLHANDS_TEMPLATE", &mut placement.is_template, "serve");
    table.row("ALLHANDS_TEMPLATE_LEFT_OUT", &mut placement.left_out_packages, NUMBERS);
    table.row("ALLHANDS_DRIVER_CREDENTIAL", &mut placement.credential, CREDENTIAL);

    let trees = &mut placement.trees;
    placed_tree_table(table, "ALLHANDS_PYTHON_TREE", &mut trees.python);
    placed_tree_table(table, "ALLHANDS_FILES_TREE", &mut trees.files);
    placed_tree_table(table, "ALLHANDS_LIBRARIES_TREE", &mut trees.libraries);
    placed_tree_table(table, "ALLHANDS_GLIBC_TREE", &mut trees.glibc);
}

fn placed_tree_table(table: &mut Table<'_>, tree_name: &str, tree: &mut PlacedTree) {
    let [root, copy, libraries, error] =
        ["_ROOT", "_COPY", "_LIBRARIES", "_ERROR"].map(|suffix| [tree_name, suffix].concat());
    if tree.prefix.is_some() {
        table.preset(&copy, "");
        table.preset(&libraries, "");
    }

    table.row(&root, &mut tree.prefix, PREFIX_PATH);
    table.row(&copy, &mut tree.copy, PATH);
    table.row(&libraries, &mut tree.library_path, FILLED_TEXT);
    table.row(&error, &mut tree.error, plain());
}

fn run_context_table(table: &mut Table<'_>, context: &mut RunContext) {
    table.row("ALLHANDS_DRIVER_ID", &mut context.id, plain());
    table.row("ALLHANDS_DRIVER_CHECKPOINTS", &mut context.checkpoints, PATH_LIST);
    table.row("ALLHANDS_DRIVER_WARNINGS", &mut context.warnings_file, PATH);
    table.flag("ALLHANDS_DRIVER_IN_COPY", &mut context.is_in_copy, "1");
    table.row("ALLHANDS_DRIVER_INTERPRETER", &mut context.interpreter, PATH);
    table.row("ALLHANDS_DRIVER_ENVIRONMENT", &mut context.python_environment, plain());
    table.row("ALLHANDS_DRIVER_TOOLS", &mut context.tools, HEX);
}

/// Moves the variables that it understands into `options`.
pub(super) fn read_options(variables: &mut RawVariables, options: &mut BatchOptions) {
    options_table(&mut Table { variables, direction: Direction::ReadExactly }, options);
}

/// Moves the fields that have a variable out of `options`.
pub(super) fn write_options(options: &mut BatchOptions, variables: &mut RawVariables) {
    options_table(&mut Table { variables, direction: Direction::Write }, options);
}

pub(super) fn read_placement(variables: &mut RawVariables, placement: &mut Placement) {
    placement_table(&mut Table { variables, direction: Direction::Read }, placement);
}

pub(super) fn write_placement(placement: &mut Placement, variables: &mut RawVariables) {
    placement_table(&mut Table { variables, direction: Direction::Write }, placement);
}

pub(super) fn read_run_context(variables: &mut RawVariables, context: &mut RunContext) {
    run_context_table(&mut Table { variables, direction: Direction::Read }, context);
}

pub(super) fn write_run_context(context: &mut RunContext, variables: &mut RawVariables) {
    run_context_table(&mut Table { variables, direction: Direction::Write }, context);
}

/// A digest of what a call depends on besides its arguments. The replicated state has it in the
/// keys of equal calls, so coordinators of all releases must compute it from the same text.
pub fn surroundings_digest(surroundings: &Surroundings) -> blake3::Hash {
    /// These may differ between two calls that compute the same.
    const INCIDENTAL: [&str; 6] = [
        "ALLHANDS_DIRECTORY_STAMP",
        "ALLHANDS_REMOVALS",
        "ALLHANDS_FOLDER_TIME",
        "ALLHANDS_GIVEN",
        "ALLHANDS_LOG",
        "ALLHANDS_SESSION",
    ];

    let mut surroundings = surroundings.clone();
    let files_stamp = mem::take(&mut surroundings.trees).files.stamp.unwrap_or_default();
    let outputs = hex::encode_paths(&mem::take(&mut surroundings.files.outputs));

    // The calls of a task list the same variables in another order than those of its program.
    let variables = Variables::from(BatchOptions::from(surroundings));
    let mut sorted: SortedMap<&str, &str> =
        variables.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    sorted.retain(|name, _| !INCIDENTAL.contains(name));

    let mut hasher = blake3::Hasher::new();
    for text in sorted.into_iter().flat_map(<[&str; 2]>::from).chain([&*files_stamp, &outputs]) {
        hasher.update(text.as_bytes()).update(&[0]);
    }
    hasher.finalize()
}

/// Moves values between fields and a list of variables, one row at a time.
struct Table<'a> {
    variables: &'a mut RawVariables,
    direction: Direction,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Read,
    /// Reads only a value that would be written as the same text. Any other stays a variable, and
    /// so reaches an older executable unchanged.
    ReadExactly,
    Write,
}

impl Table<'_> {
    fn row<T: Default>(&mut self, name: &str, field: &mut T, format: Format<T>) {
        if self.direction == Direction::Write {
            if let Some(text) = (format.write)(field) {
                self.variables.push((name.into(), text));
                *field = T::default();
            }
            return;
        }

        let Some(text) = self.find(name) else { return };
        let Some(value) = (format.read)(text) else { return };
        if self.direction == Direction::Read || (format.write)(&value).as_deref() == Some(text) {
            *field = value;
            self.remove(name);
        }
    }

    /// A row for a field that is `true` if the variable has this `text`.
    fn flag(&mut self, name: &str, field: &mut bool, text: &str) {
        if self.direction == Direction::Write {
            if mem::take(field) {
                self.variables.push((name.into(), text.into()));
            }
        } else if self.find(name) == Some(text.as_bytes()) {
            *field = true;
            self.remove(name);
        }
    }

    /// Writes a value that a later row may replace.
    fn preset(&mut self, name: &str, text: &str) {
        if self.direction == Direction::Write {
            self.variables.push((name.into(), text.into()));
        }
    }

    fn find(&self, name: &str) -> Option<&[u8]> {
        self.variables.iter().rfind(|(other, _)| other == name).map(|(_, text)| text.as_slice())
    }

    fn remove(&mut self, name: &str) {
        self.variables.retain(|(other, _)| other != name);
    }
}
