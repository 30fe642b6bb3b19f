//! A program on a cluster of real processes, and what happens to it when some of them end.
//!
//! It is a program of its own, and not one of libtest's, because the workers run it as well.

#![expect(clippy::unwrap_used, reason = "a test that fails says where")]
#![expect(clippy::print_stdout, reason = "what was measured")]

#[path = "../support/mod.rs"]
#[expect(dead_code, reason = "the tests of the command use the rest")]
mod support;

use libtest_mimic::{Arguments, Trial};

mod arrays;
mod batch;
mod cached;
mod detached;
mod direct;
mod faults;
mod firewall;
mod full;
mod graphs;
mod http;
mod joining;
mod lifetimes;
mod limits;
mod load;
mod lost;
mod members;
mod operator;
mod owners;
mod places;
mod policy;
mod programs;
mod record;
mod recover;
mod remote_arrays;
mod renewal;
mod results;
mod scale;
mod surroundings;
mod tunnel;
mod upgrade;
mod user;

/// The test that the quick tier runs. The others are for `--ignored`.
const QUICK: &str = "faults::the_leader_is_killed";

/// The tests, by their paths.
macro_rules! tests {
    ($($module:ident::$test:ident,)*) => {
        [$((concat!(stringify!($module), "::", stringify!($test)), $module::$test as fn())),*]
    };
}

fn all() -> impl IntoIterator<Item = (&'static str, fn())> {
    tests![
        faults::the_leader_is_killed,
        faults::the_leader_is_stopped,
        faults::the_leader_is_paused,
        faults::all_coordinators_are_killed,
        faults::a_worker_is_killed,
        faults::a_worker_is_drained,
        faults::a_deadline_needs_no_coordinator,
        faults::a_client_is_killed,
        faults::a_worker_is_drained_without_a_leader,
        faults::a_program_is_cut_off,
        faults::a_program_with_its_own_cluster_is_paused,
        tunnel::a_program_without_udp_survives_its_leader_and_its_ssh,
        tunnel::a_program_that_knows_only_a_follower_finds_the_leader,
        scale::workers_come_for_tasks_and_the_last_copy_of_an_array_stays,
        scale::a_restart_counts_the_starts_under_way,
        scale::a_start_that_fails_is_reported,
        lost::who_has_forgotten_does_not_vote,
        members::all_first_coordinators_are_replaced_under_load,
        members::what_would_stop_the_cluster_is_refused,
        recover::a_cluster_goes_on_from_one_coordinator,
        renewal::certificates_are_renewed_while_a_cluster_works,
        upgrade::releases_that_follow_each_other_run_together,
        upgrade::a_running_task_ends_before_its_worker_is_replaced,
        full::the_disk_of_the_segments_is_full,
        full::the_disk_of_the_log_is_full,
        full::the_disk_of_an_embedded_cluster_is_full,
        full::a_worker_whose_disk_is_full_says_so,
        user::tasks_run_as_the_user_of_the_worker,
        load::results_longer_than_memory_wait_for_who_reads_them,
        load::a_program_beyond_the_limit_is_told_so_and_comes_in_later,
        limits::tasks_find_the_directory_of_the_program,
        surroundings::tasks_find_what_their_program_has,
        limits::tasks_have_the_limit_that_their_worker_was_started_with,
        operator::an_operator_sees_and_cancels,
        operator::a_worker_is_called_by_its_name,
        operator::an_operator_learns_why_a_call_failed_whose_program_has_ended,
        owners::users_see_and_cancel_only_their_own_jobs,
        owners::a_user_may_ask_nothing_about_the_cluster,
        http::coordinators_are_watched_over_http,
        joining::a_program_runs_for_a_token_until_it_is_revoked,
        arrays::arrays_travel_to_workers,
        arrays::arrays_survive_a_leader_and_a_worker,
        arrays::a_file_that_changes_before_it_travels_is_noticed,
        arrays::a_file_that_is_cut_while_tasks_use_it_ends_those_that_lack_it,
        arrays::a_worker_needs_room_for_the_slices_that_it_uses,
        arrays::processes_of_one_machine_share_files,
        arrays::a_coordinator_passes_on_what_others_cannot_reach,
        programs::the_second_worker_gets_a_program_from_the_first,
        programs::workers_that_cannot_reach_each_other_get_a_program_from_the_relay,
        programs::workers_that_reach_only_the_leader_get_a_program_over_their_links,
        places::tasks_run_where_their_bytes_are,
        direct::long_segments_bypass_the_log,
        direct::the_relay_carries_the_segments_of_an_unreachable_worker,
        direct::a_worker_that_reaches_only_the_leader_gets_its_arguments,
        direct::a_worker_of_the_last_release_gets_its_arguments,
        direct::segments_survive_a_worker_and_a_leader,
        results::long_results_come_from_workers,
        results::long_results_survive_a_leader,
        results::a_result_whose_worker_is_lost_is_made_again,
        results::a_result_that_may_not_be_made_again_is_an_error,
        results::a_result_outlives_its_workers_process,
        remote_arrays::arrays_that_tasks_leave_are_read_from_workers,
        remote_arrays::arrays_that_tasks_leave_outlive_their_call_and_a_leader,
        remote_arrays::an_array_with_two_holders_survives_one,
        remote_arrays::a_worker_that_is_drained_hands_its_arrays_on,
        remote_arrays::arrays_that_are_lost_are_made_again,
        remote_arrays::an_array_that_cannot_be_made_again_is_an_error,
        remote_arrays::results_longer_than_the_store_come,
        lifetimes::arrays_for_calls_go_when_these_are_over,
        lifetimes::an_array_waits_for_a_call_that_outlives_its_maker_and_its_leader,
        lifetimes::an_array_of_the_program_outlives_its_handles,
        graphs::a_graph_survives_its_leaders,
        detached::a_job_outlives_its_program_and_its_leader,
        detached::what_a_job_needs_outlives_its_program_a_leader_and_a_worker,
        detached::what_no_worker_can_keep_is_said_to_who_leaves,
        cached::a_result_is_computed_once_for_all_programs,
        cached::a_leader_is_killed_while_a_thousand_wait_for_one_result,
        cached::long_results_are_served_from_those_who_keep_them,
        cached::a_coordinator_that_was_away_has_what_was_cached_meanwhile,
        cached::cached_results_leave_room_for_tasks,
        cached::results_of_programs_without_a_cluster_are_seen_and_cleared,
        detached::a_job_is_cancelled_and_forgotten,
        graphs::a_worker_with_blocked_parents_is_killed,
        policy::policies_survive_their_leaders,
        policy::an_operator_cancels_a_group,
        record::an_operator_hears_what_tasks_say,
        record::an_operator_sees_what_happened_when,
        record::what_tasks_print_appears_where_their_program_prints,
    ]
}

fn trial((name, test): (&'static str, fn())) -> Trial {
    Trial::test(name, move || {
        test();
        Ok(())
    })
    .with_ignored_flag(name != QUICK)
}

#[allhands::main]
fn main() {
    let words: Vec<String> = std::env::args().skip(1).collect();
    match words.first().map_or("", String::as_str) {
        faults::AS_CLIENT => return faults::be_client(&words[1]),
        faults::AS_PAUSED => return faults::be_paused(&words[1]),
        detached::AS_OPENER => return detached::be_opener(&words[1], &words[2]),
        detached::AS_GIVER => return detached::be_giver(&words[1], &words[2]),
        cached::AS_CALLER => return cached::be_caller(&words[1], &words[2]),
        record::AS_PRINTER => return record::be_printer(&words[1]),
        surroundings::AS_REPORTER => return surroundings::be_reporter(&words[1]),
        tunnel::AS_FAR => return tunnel::be_far(&words[1]),
        full::AS_EMBEDDED => return full::be_embedded(),
        _ => {}
    }
    let trials = all().into_iter().map(trial).collect();
    let mut arguments = Arguments::from_args();
    // They wait for most of their time: for a new leader, for a lease, for each other's processes.
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    arguments.test_threads.get_or_insert(2 * cores);
    libtest_mimic::run(&arguments, trials).exit();
}
