//! `allhands._native`: the crate `allhands` for the Python package. Pickles pass through it as
//! bytes.
//!
//! `allhands/_native.pyi` declares this module's interface. Functions that may block release the
//! GIL.

mod array;
mod bursts;
mod cache;
mod chunk;
mod container;
mod context;
mod delayed;
mod environment;
mod error;
mod execution;
mod executor;
mod exit;
mod fork;
mod function;
mod growth;
mod hash_secret;
mod job;
mod options;
mod outcome;
mod plain;
mod plan;
mod reads;
mod repeated;
mod run;
mod session;
mod set_order;
mod snapshot;
mod surroundings;
mod trees;
mod wait;

// `container.rs` reads items that only the GIL keeps alive.
#[pyo3::pymodule(gil_used = true)]
mod _native {
    #[pymodule_export]
    use crate::array::{Array, Copies, Map, address_of};
    #[pymodule_export]
    use crate::bursts::{end_burst, extend_burst};
    #[pymodule_export]
    use crate::cache::{Results, count_results, reduce_cache};
    #[pymodule_export]
    use crate::chunk::run_chunk;
    #[pymodule_export]
    use crate::context::{Context, log};
    #[pymodule_export]
    use crate::delayed::{Delayed, delayed};
    #[pymodule_export]
    use crate::environment::{
        add_module, assigned, assignments, become_template, enter_view, fail_at_exit,
        follow_loader, is_of_machine, is_withheld, may_have_written, named_by_variables,
        note_initialized, note_inspection, note_miss, note_variable, observe_program,
        take_warnings, umask,
    };
    #[pymodule_export]
    use crate::execution::{Execution, TentativeRead, Watch};
    #[pymodule_export]
    use crate::executor::{
        enter, note_output, retire, set_importing, shared_parcels, stack_requests, stay_ready,
    };
    #[pymodule_export]
    use crate::exit::{shutdown_at_exit, shutdown_interrupted};
    #[pymodule_export]
    use crate::fork::forked;
    #[pymodule_export]
    use crate::function::Function;
    #[pymodule_export]
    use crate::growth::{next_spare_slots, spare_slots_max};
    #[pymodule_export]
    use crate::hash_secret::hash_secret;
    #[pymodule_export]
    use crate::job::{Detached, Job, JobResults, cancel_group};
    #[pymodule_export]
    use crate::options::{Cap, Options};
    #[pymodule_export]
    use crate::plain::{encode_plain, is_plain};
    #[pymodule_export]
    use crate::plan::Plan;
    #[pymodule_export]
    use crate::reads::{
        Recording, check_reads, is_of_login, is_recording, name_task_arguments, note_all_variables,
        note_changed_variable, note_constants, note_modules, note_read_variable, observe_imports,
        pause_observing, prepare_fork, set_seeking_code, skip_listing, start_observing, task_duty,
    };
    #[pymodule_export]
    use crate::run::{Part, Run};
    #[pymodule_export]
    use crate::session::{
        Lines, check, directory, modified_at, resize, round_trip, shutdown, slots, start, wait_all,
        wait_for_calls,
    };
    #[pymodule_export]
    use crate::set_order::{arrange_set, set_layout};
    #[pymodule_export]
    use crate::snapshot::Snapshot;
    #[pymodule_export]
    use crate::surroundings::{
        Startup, Surroundings, encode_run_context, executor_mark, reread_startup,
    };
    #[pymodule_export]
    use crate::trees::{
        RunFiles, allow_stored_outputs, default_folder_version, name_default_folder,
        name_environment, name_files, name_inputs, withhold_modules,
    };
    #[pymodule_export]
    use crate::wait::poll_with;

    #[pymodule_export]
    const STARTUP: Startup = Startup;
    #[pymodule_export]
    const VERSION: &str = env!("CARGO_PKG_VERSION");

    #[pymodule_export]
    const REPEATED_PICKLE_BYTES_MAX: usize = crate::repeated::PICKLE_BYTES_MAX;

    #[pymodule_export]
    const GROWTH_CHECK_SECONDS: f64 = allhands::interpreter::GROWTH_CHECK_INTERVAL.as_secs_f64();

    #[pymodule_init]
    fn init() {
        allhands::interpreter::language::set_python();
        crate::function::register(&crate::cache::echo_function());

        // This reads both now, before the program can clear its variables.
        allhands_common::options::process::startup();
        allhands_common::options::process::run_context();
    }
}
