//! Losing workers costs time, never a result.
//!
//! The table has a case for each way of calling, size and kind of value. One cluster and one fault
//! serve all cases at once. `tests/README.md` says how to select cases.

mod case;
mod chain;
mod fault;
mod gates;
mod identity;
mod oracle;
mod program;
mod reduction;
mod slots;
mod table;
mod tasks;
mod ways;
mod workers;

pub(crate) use chain::{long_chain_survives_all_workers, long_chain_survives_one_worker};
use fault::{Event, Fault};
pub(crate) use identity::recomputed_task_and_its_calls_keep_their_idempotency_keys;
pub(crate) use reduction::random_reduction_survives_all_workers;
pub(crate) use slots::{
    killed_program_with_executions_frees_its_slots,
    non_idempotent_task_waits_for_its_lost_argument, task_survives_any_number_of_drains,
    task_that_waits_for_a_recomputation_holds_no_slot,
};
pub(crate) use table::seeded_sample;

use crate::laptop::Program;

pub(crate) const PROGRAMS: &[Program] = &[
    (program::NAME, program::run_cases),
    (chain::PROGRAM, chain::run_chain),
    (slots::PROGRAM, slots::occupy_slots),
];

/// Defines two tests for each event: one that spares the leader, and one that kills it.
macro_rules! table_tests {
    ($($event:ident: $alone:ident, $with_leader:ident;)*) => {$(
        pub(crate) fn $alone() {
            table::check_all(Fault { event: Event::$event, kills_leader: false });
        }

        pub(crate) fn $with_leader() {
            table::check_all(Fault { event: Event::$event, kills_leader: true });
        }
    )*};
}

table_tests! {
    OneKilled: table_one_killed, table_one_killed_with_leader;
    TwoKilled: table_two_killed, table_two_killed_with_leader;
    AllKilled: table_all_killed, table_all_killed_with_leader;
    Drained: table_drained, table_drained_with_leader;
    Paused: table_paused, table_paused_with_leader;
}
