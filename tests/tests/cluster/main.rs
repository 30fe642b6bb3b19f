//! A program on a cluster of real processes, and what happens to it when some of them end.
//!
//! It does not use libtest's harness, because the workers run this executable as well.

#![expect(clippy::unwrap_used, reason = "a test that fails says where")]
#![expect(clippy::print_stdout, reason = "what was measured")]

#[path = "../../../cli/tests/support/mod.rs"]
#[expect(dead_code, reason = "the tests of the command use the rest")]
mod support;

#[path = "../../../client/tests/front/built_libraries.rs"]
mod built_libraries;

use std::time::Instant;
use std::{panic, thread};

use allhands_test_support::skip_reason;
use libtest_mimic::{Arguments, Completion, Trial};

mod arrays;
mod bad_workers;
mod batch;
mod cached;
mod collection;
mod damaged_cache;
mod default_folder;
mod detached;
mod direct;
mod drivers;
mod environment;
mod events;
mod evictions;
mod faults;
mod file_pipelines;
mod files;
mod firewall;
mod folders;
mod full_disk;
mod graphs;
mod holdups;
mod http;
mod iter;
mod joining;
mod laptop;
mod libraries;
mod lifetimes;
mod limits;
mod lines;
mod load;
mod locality;
mod lookups;
mod loss;
mod lost_directory;
mod members;
mod memory;
mod operator;
mod own_files;
mod owners;
mod policy;
mod printing;
mod programs;
mod record;
mod records;
mod recover;
mod remote_arrays;
mod renewal;
mod resident;
mod results;
mod reuse;
mod running;
mod saved_results;
mod saves;
mod scale;
mod shown_programs;
mod slow_disk;
mod teams;
mod tools;
mod tunnel;
mod unattended;
mod upgrade;
mod uploads;
mod user;

const COMMAND: &str = env!("CARGO_BIN_EXE_command");

/// The test that the quick tier runs. The others are for `--ignored`.
const QUICK: &str = "faults::job_survives_a_killed_leader";

/// The tests, by their paths.
macro_rules! tests {
    ($($module:ident::$test:ident,)*) => {
        [$((concat!(stringify!($module), "::", stringify!($test)), $module::$test as fn())),*]
    };
}

fn all() -> impl IntoIterator<Item = (&'static str, fn())> {
    tests![
        faults::job_survives_a_killed_leader,
        faults::leader_that_is_shut_down_hands_over_leadership,
        faults::paused_leader_is_replaced,
        slow_disk::leader_outlasts_a_brief_stall_of_all_disks,
        slow_disk::leader_steps_down_if_its_disk_or_those_of_its_followers_hang,
        slow_disk::leader_is_elected_although_each_sync_takes_longer_than_the_election_timeout,
        faults::job_survives_killing_all_coordinators,
        faults::job_survives_a_killed_worker,
        faults::drained_worker_returns_unstarted_tasks_and_exits,
        faults::deadline_expires_even_if_no_coordinator_is_reachable,
        faults::calls_of_a_killed_program_are_cancelled_after_a_grace_period,
        faults::program_paused_until_its_session_expires_submits_its_calls_again,
        faults::worker_drains_without_a_leader,
        faults::disconnected_program_gets_an_outcome_for_every_call,
        faults::embedded_cluster_survives_a_paused_program,
        unattended::signal_or_exit_ends_the_job_with_its_true_state,
        unattended::only_ctrl_c_cancels_a_named_run,
        unattended::exit_hands_a_detached_job_over,
        unattended::cluster_that_does_not_answer_cannot_hold_up_ctrl_c,
        unattended::check_needs_a_leader_that_answers_now_and_has_slots,
        bad_workers::no_call_is_lost_to_a_worker_that_fails_crashes_or_hangs,
        bad_workers::function_can_ask_for_speculation,
        bad_workers::operator_drains_workers_from_afar,
        slow_disk::worker_takes_no_tasks_while_its_disk_hangs,
        holdups::program_behind_another_job_says_so,
        holdups::detached_job_says_that_it_waits_for_its_arguments_to_be_stored,
        uploads::rebuilt_program_is_uploaded_as_its_difference_and_only_to_the_leader,
        tunnel::program_using_an_ssh_tunnel_survives_losing_the_leader_and_the_tunnel,
        tunnel::a_program_that_knows_only_a_follower_finds_the_leader,
        scale::scaling_workers_up_and_down_preserves_the_last_copy_of_an_array,
        scale::only_the_pool_with_what_a_task_needs_starts_a_worker,
        scale::restarted_autoscaler_counts_workers_that_are_still_starting,
        scale::autoscaler_reports_a_worker_that_fails_to_start,
        scale::explain_and_the_waiting_program_quote_a_refused_start,
        scale::sigterm_to_the_script_of_the_autoscaler_drains_its_worker,
        lost_directory::coordinator_that_lost_its_data_does_not_vote,
        members::all_initial_coordinators_are_replaced_under_load,
        members::member_change_that_would_stop_the_cluster_is_refused,
        recover::cluster_recovers_from_one_coordinator,
        recover::cluster_is_restored_from_a_backup,
        renewal::certificates_are_renewed_while_a_cluster_works,
        renewal::status_metrics_and_programs_warn_until_certificates_are_renewed,
        renewal::health_fails_while_the_certificate_is_expired,
        drivers::program_gives_the_output_and_files_of_a_local_run,
        drivers::program_resumes_after_losing_its_worker_and_the_leader,
        drivers::all_output_and_files_come_back_whatever_the_status,
        drivers::collect_spares_edits_and_stays_in_its_folder,
        drivers::program_replaces_no_file_that_it_has_not_seen_or_that_was_edited,
        drivers::program_replaces_no_file_of_a_swapped_folder_and_brings_its_links,
        drivers::program_that_has_ended_runs_again_only_before_its_files_are_stored,
        drivers::credential_serves_only_its_job_and_attempt,
        drivers::worker_and_relay_keep_a_credential_to_its_job_and_attempt,
        drivers::credential_ends_if_the_worker_dies_together_with_the_leader,
        drivers::interrupt_detaches_and_cancel_ends_the_calls,
        drivers::program_avoids_spot_workers,
        drivers::several_jobs_use_all_workers_and_arrive_in_one_project,
        drivers::end_of_a_program_is_told_and_ends_its_daemons,
        drivers::flags_mean_the_folder_of_the_command,
        drivers::program_fails_if_it_misses_a_file_or_a_variable,
        drivers::rows_are_appended_to_an_output_once,
        drivers::input_is_sent_once_the_program_reads_it,
        drivers::program_fails_if_it_reads_input_that_a_restart_has_lost,
        drivers::script_fails_if_it_misses_a_file_or_leaves_one_on_its_worker,
        drivers::link_out_of_the_folder_is_named_at_the_start,
        drivers::unseen_append_replaces_no_rows,
        drivers::rows_of_several_jobs_are_joined_in_a_shared_file,
        tools::each_tool_has_its_own_libraries_and_other_commands_have_none,
        tools::script_goes_with_its_interpreter,
        tools::conda_environment_travels_with_what_its_activation_has_set,
        tools::python_environment_without_allhands_travels_with_its_commands,
        tools::command_of_the_system_is_the_workers_own_unless_it_is_sent,
        saves::look_fetches_the_files_so_far_and_leaves_the_job_running,
        saves::cancelled_program_gets_a_signal_and_leaves_its_files,
        saves::program_goes_on_from_its_checkpoints,
        saves::new_start_finds_the_folders_links_and_times_of_its_checkpoints,
        saves::new_job_finds_the_checkpoints_that_were_collected,
        saves::worker_that_sees_the_folder_discards_no_checkpoints,
        saves::torn_or_oversized_checkpoint_costs_no_whole_one,
        saves::notice_saves_at_once_and_a_lost_job_leaves_its_last_save,
        saves::files_beside_the_folder_are_kept_apart,
        saves::evening_of_five_jobs_arrives_in_one_project,
        saves::program_never_starts_from_a_torn_file_or_from_two_epochs,
        saves::runaway_or_sparse_file_takes_no_other_with_it,
        collection::job_outlasts_its_retention_until_all_its_results_are_read,
        collection::program_is_collected_when_all_of_it_has_arrived,
        collection::only_the_owner_or_an_admin_discards_a_job_and_only_a_finished_one,
        collection::owner_with_the_most_uncollected_data_is_refused_when_the_stores_are_full,
        collection::output_is_whole_unless_it_would_fill_a_coordinators_disk,
        evictions::program_saves_at_the_signal_and_no_status_ends_its_job,
        evictions::half_written_checkpoint_replaces_no_whole_one,
        evictions::ordinary_drain_waits_for_the_program,
        lines::commands_get_their_files_functions_and_tools_and_failed_ones_return_theirs,
        lines::commands_get_what_the_loader_finds_and_scripts_the_activated_environment,
        lines::history_has_the_commands_that_fail_with_large_files_or_by_overlapping,
        lines::commands_return_links_appends_and_what_is_written_after_their_shell,
        lines::refused_command_fails_alone_and_is_resumed_with_its_cure,
        lines::command_fails_for_a_file_that_it_lacks_but_not_for_a_mere_name,
        lines::command_sees_the_folder_as_of_its_line,
        lines::what_cannot_work_on_a_cluster_is_said_once_with_its_cure,
        lines::command_runs_again_if_its_file_is_missing,
        lines::interrupted_line_logs_the_commands_whose_files_have_arrived,
        lines::each_output_comes_once_although_a_worker_and_the_leader_are_killed,
        lines::line_under_run_goes_on_from_its_log_and_skips_no_lost_file,
        upgrade::consecutive_releases_run_together,
        upgrade::a_running_task_ends_before_its_worker_is_replaced,
        full_disk::coordinator_exits_when_its_segment_disk_is_full,
        full_disk::coordinator_exits_when_its_log_disk_is_full,
        full_disk::embedded_cluster_reports_a_full_disk_at_once,
        full_disk::worker_reports_a_full_disk,
        full_disk::task_that_runs_into_a_full_disk_runs_again,
        user::tasks_run_as_the_user_of_the_worker,
        user::tasks_have_a_name_a_home_and_the_variables_of_the_operator,
        user::tasks_of_one_identity_cannot_read_those_of_another,
        user::workers_get_the_current_content_of_declared_files_on_each_run,
        load::results_larger_than_memory_wait_for_a_slow_reader,
        load::program_over_the_limit_is_notified_and_admitted_later,
        limits::tasks_use_the_working_directory_of_the_program,
        file_pipelines::stages_see_the_files_of_earlier_stages,
        file_pipelines::calls_see_the_files_of_their_caller,
        file_pipelines::middle_outputs_reach_the_program,
        file_pipelines::pipeline_survives_a_worker_that_has_its_files,
        files::outputs_are_in_the_directory_of_the_program_before_the_results,
        files::tasks_spoil_no_file,
        files::program_is_told_what_to_name_and_the_shell_can_name_it,
        files::files_have_the_paths_of_the_program_unless_the_worker_relocates,
        files::directory_that_the_program_has_removed_is_gone_for_its_next_tasks,
        files::program_is_told_of_outputs_in_the_middle_of_a_chain_of_executions,
        files::named_run_is_not_resumed_with_other_variables_of_the_program,
        files::named_runs_cached_calls_and_detached_jobs_keep_their_outputs,
        files::full_disk_of_the_program_is_an_error_and_leaves_no_half_file,
        files::rendered_frames_survive_a_killed_worker_and_leader,
        folders::random_operations_end_as_they_do_on_a_local_disk,
        folders::each_call_sees_its_own_version_in_the_same_process,
        folders::only_what_tasks_read_travels,
        folders::file_that_cannot_be_fetched_fails_even_a_task_that_handles_errors,
        folders::change_of_a_large_file_shows_in_all_its_descriptors_and_comes_back,
        folders::named_run_resumes_among_its_own_outputs_but_not_with_other_inputs,
        folders::program_that_is_stopped_while_files_arrive_leaves_the_task_whole,
        folders::killed_worker_leaves_no_mount_and_no_waiting_process,
        libraries::tasks_use_the_libraries_that_the_program_has_loaded,
        own_files::tasks_see_only_the_checkpoints_that_files_or_outputs_name,
        own_files::task_that_writes_to_checkpoints_loses_no_file,
        own_files::error_of_a_drivers_task_has_a_flag_for_the_first_folder,
        own_files::named_run_of_a_driver_depends_only_on_the_files_that_it_reads,
        lookups::call_fails_for_each_file_that_its_task_misses_and_for_no_other,
        lookups::refused_call_changes_nothing_and_its_files_are_kept,
        lookups::task_is_stopped_at_a_variable_that_was_not_sent,
        lookups::task_that_misses_a_file_during_an_election_fails,
        lookups::task_of_a_detached_job_that_has_missed_a_file_fails_when_it_is_collected,
        lookups::file_that_is_missed_after_thousands_of_others_fails_its_call,
        lookups::call_fails_if_its_task_uses_a_workers_own_file_in_place_of_the_programs,
        lookups::call_fails_if_its_task_misses_a_library_or_a_file_of_that,
        lookups::program_exits_with_a_refusal_that_it_has_not_read,
        default_folder::tasks_have_the_folder_with_no_setting,
        default_folder::writing_works_as_on_one_machine,
        default_folder::tasks_cannot_change_code_or_credentials_with_no_setting,
        default_folder::home_is_not_shared_with_no_setting,
        printing::million_lines_of_four_workers_arrive,
        printing::program_says_once_that_its_output_takes_no_more,
        environment::tasks_have_the_command_line_but_ps_does_not_show_it,
        environment::tasks_inherit_locale_time_zone_stack_and_logger,
        environment::tasks_have_the_command_line_and_the_initializer,
        events::task_logs_what_a_direct_call_logs,
        events::task_may_install_its_own_subscriber,
        events::hundreds_of_lines_arrive_as_they_were_written,
        events::flood_arrives_whole_or_fails_its_program,
        events::tasks_follow_a_filter_that_changes,
        records::records_of_tasks_arrive_as_they_were_written,
        limits::tasks_keep_the_original_open_file_limit_of_their_worker,
        memory::tasks_that_do_not_fit_in_worker_memory_together_run_one_at_a_time,
        memory::only_the_task_that_exceeds_its_control_group_fails,
        memory::task_runs_again_if_the_kernel_kills_its_subprocess,
        operator::operator_lists_and_cancels_jobs,
        operator::worker_is_addressed_by_its_name,
        operator::operator_sees_why_a_call_failed_after_its_program_ended,
        shown_programs::programs_are_told_apart_and_only_their_owner_sees_arguments,
        owners::users_see_and_cancel_only_their_own_jobs,
        owners::user_sees_the_status_but_may_not_administer,
        owners::worker_with_one_unix_user_serves_one_identity,
        owners::users_list_and_clear_only_their_own_cached_results,
        teams::members_use_each_others_results_while_the_namespace_is_open,
        teams::only_admins_open_and_close_and_mistakes_are_explained,
        teams::members_list_clear_and_export_no_private_result_of_another,
        teams::member_waits_for_an_equal_call_and_learns_nothing_of_its_job,
        teams::open_namespace_survives_a_new_leader_and_a_restart,
        teams::large_results_reach_a_member_with_another_unix_user,
        teams::checkouts_that_are_built_apart_share_the_results_of_a_version,
        http::dashboard_is_forwarded_from_a_coordinator_without_an_http_port,
        http::coordinators_expose_health_and_metrics_over_http,
        http::without_a_login_nothing_of_users_is_shown,
        joining::program_runs_with_a_token_until_revoked,
        arrays::arrays_travel_to_workers,
        arrays::arrays_survive_leader_and_worker_loss,
        arrays::file_changed_before_transfer_is_detected,
        arrays::truncating_a_file_fails_only_tasks_that_lack_its_data,
        arrays::a_worker_needs_room_for_the_slices_that_it_uses,
        arrays::processes_of_one_machine_share_files,
        arrays::coordinator_relays_arrays_for_an_unreachable_worker,
        programs::the_second_worker_gets_a_program_from_the_first,
        programs::workers_that_cannot_reach_each_other_get_a_program_from_the_relay,
        programs::workers_that_reach_only_the_leader_download_the_executable_from_it,
        programs::job_does_not_wait_for_a_worker_whose_download_hangs,
        locality::tasks_run_on_the_worker_that_holds_their_data,
        direct::large_task_data_bypasses_the_replicated_log,
        direct::coordinator_relays_task_data_for_an_unreachable_worker,
        direct::a_worker_that_reaches_only_the_leader_gets_its_arguments,
        direct::task_data_sent_directly_to_workers_survives_worker_and_leader_loss,
        resident::values_and_arguments_of_executions_bypass_the_log,
        resident::readers_agree_after_a_worker_and_the_leader_are_killed,
        resident::values_outlast_the_draining_of_all_workers,
        resident::value_that_has_lost_both_replicas_is_an_error_and_never_another_value,
        resident::readers_need_no_link_to_a_replica,
        resident::values_can_be_read_after_the_connection_is_closed,
        resident::call_that_is_not_submitted_yet_keeps_the_value_that_it_needs,
        resident::pipeline_over_ten_times_the_stores_runs_in_level_space,
        results::large_results_are_downloaded_from_workers,
        results::large_results_survive_leader_loss,
        results::result_of_a_lost_worker_is_recomputed,
        results::lost_result_that_may_not_be_recomputed_is_an_error,
        results::result_survives_a_worker_restart,
        results::new_leader_does_not_recompute_what_may_not_run_twice,
        remote_arrays::returned_arrays_are_read_from_workers,
        remote_arrays::returned_arrays_outlive_their_call_and_a_leader,
        remote_arrays::array_with_two_replicas_survives_losing_one,
        remote_arrays::drained_worker_hands_over_its_arrays,
        remote_arrays::lost_arrays_are_recomputed,
        remote_arrays::unrecoverable_array_is_an_error,
        remote_arrays::results_larger_than_the_store_are_delivered,
        loss::seeded_sample,
        loss::table_one_killed,
        loss::table_one_killed_with_leader,
        loss::table_two_killed,
        loss::table_two_killed_with_leader,
        loss::table_all_killed,
        loss::table_all_killed_with_leader,
        loss::table_drained,
        loss::table_drained_with_leader,
        loss::table_paused,
        loss::table_paused_with_leader,
        loss::long_chain_survives_one_worker,
        loss::long_chain_survives_all_workers,
        loss::random_reduction_survives_all_workers,
        loss::task_that_waits_for_a_recomputation_holds_no_slot,
        loss::recomputed_task_and_its_calls_keep_their_idempotency_keys,
        loss::non_idempotent_task_waits_for_its_lost_argument,
        loss::task_survives_any_number_of_drains,
        loss::killed_program_with_executions_frees_its_slots,
        lifetimes::argument_arrays_are_freed_when_their_calls_end,
        lifetimes::values_of_a_pipeline_are_deleted_unless_a_handle_on_them_was_returned,
        lifetimes::array_for_a_pending_call_survives_its_creator_and_leader,
        lifetimes::tasks_can_read_an_array_after_the_program_drops_its_handles,
        graphs::graph_survives_leader_changes,
        detached::a_job_outlives_its_program_and_its_leader,
        detached::job_data_survives_loss_of_program_leader_and_worker,
        detached::detach_reports_data_that_no_worker_can_keep,
        cached::a_result_is_computed_once_for_all_programs,
        cached::thousand_waiters_for_one_result_survive_a_leader_kill,
        cached::large_cached_results_are_served_by_workers,
        cached::results_in_the_files_of_the_log_survive_the_leader_and_all_workers,
        cached::returning_coordinator_catches_up_on_cached_results,
        cached::cached_results_leave_room_for_tasks,
        cached::local_cache_can_be_listed_and_cleared,
        damaged_cache::results_that_a_restarted_worker_finds_damaged_are_computed_again,
        saved_results::named_run_continues_wherever_its_results_are_imported,
        saved_results::users_move_only_their_own_results_and_an_admin_keeps_owners,
        saved_results::results_that_cannot_move_are_reported,
        saved_results::damaged_file_imports_nothing,
        detached::detached_job_can_be_cancelled_and_expires,
        graphs::parent_tasks_rerun_after_a_worker_is_killed_reuse_their_child_tasks,
        policy::per_task_options_still_apply_after_leader_changes,
        policy::an_operator_cancels_a_group,
        iter::random_chains_agree_with_std,
        running::program_without_a_cluster_is_seen_while_it_runs_and_afterwards,
        running::operator_sees_the_arguments_resource_usage_and_stack_of_a_running_task,
        record::operator_sees_task_logs_and_progress,
        record::operator_sees_the_job_timeline,
        record::task_output_is_forwarded_to_the_program,
    ]
}

fn trial((name, test): (&'static str, fn())) -> Trial {
    Trial::ignorable_test(name, move || {
        let start = Instant::now();
        // Skips and panics are reported under the name of their thread.
        let running = thread::Builder::new().name(name.into()).spawn(move || {
            test();
            skip_reason()
        });
        let skipped = running?.join().unwrap_or_else(|cause| panic::resume_unwind(cause));
        println!("{name} took {:.1?}", start.elapsed());
        Ok(skipped.map_or(Completion::Completed, Completion::ignored_with))
    })
    .with_ignored_flag(name != QUICK)
}

#[allhands::main]
fn main() {
    let words: Vec<String> =
        std::env::args_os().skip(1).map(|word| word.to_string_lossy().into()).collect();
    match words.first().map_or("", String::as_str) {
        faults::AS_CLIENT => return faults::be_client(&words[1]),
        faults::AS_SLEEPER => return faults::be_sleeper(&words[1]),
        faults::AS_PAUSED => return faults::be_paused(&words[1]),
        detached::AS_OPENER => return detached::be_opener(&words[1], &words[2]),
        detached::AS_GIVER => return detached::be_giver(&words[1], &words[2]),
        cached::AS_CALLER => return cached::be_caller(&words[1], &words[2]),
        record::AS_PRINTER => return record::be_printer(&words[1]),
        environment::AS_REPORTER => return environment::be_reporter(&words[1]),
        environment::AS_SECRETIVE => return environment::be_secretive(&words[1]),
        environment::AS_COMPARER => return environment::be_comparer(),
        events::AS_LOGGER => return events::be_logger(),
        events::AS_FILE_LOGGER => return events::be_file_logger(&words[1]),
        events::AS_TALKER => return events::be_talker(),
        events::AS_FLOODER => return events::be_flooder(&words[1]),
        records::AS_RECORDER => return records::be_recorder(&words[1]),
        events::AS_RELOADER => return events::be_reloader(),
        laptop::AS_PROGRAM => return laptop::be_program(&words[1]),
        tunnel::AS_FAR => return tunnel::be_far(&words[1]),
        saved_results::AS_SWEEP => return saved_results::be_sweep(&words[1]),
        holdups::AS_HELD_UP => return holdups::be_held_up(&words[1]),
        unattended::AS_NIGHTLY => return unattended::be_nightly(&words[1], &words[2]),
        uploads::AS_NAMED => return uploads::be_named(&words[1]),
        resident::AS_LATE_READER => return resident::be_late_reader(),
        full_disk::AS_EMBEDDED => return full_disk::be_embedded(),
        memory::AS_HEAVY => return memory::be_heavy(&words[1..]),
        memory::AS_PARENT => return memory::be_parent(),
        running::AS_CHURNER => return running::be_churner(&words[1]),
        _ => {}
    }

    // Workers get a /tmp of their own, in which they see only this directory of ours.
    let temporary = tempfile::Builder::new().prefix("t").tempdir().unwrap();
    std::fs::set_permissions(&temporary, std::os::unix::fs::PermissionsExt::from_mode(0o1777))
        .unwrap();
    tempfile::env::override_temp_dir(temporary.path()).unwrap();

    let trials = all().into_iter().map(trial).collect();
    let conclusion = libtest_mimic::run(&Arguments::from_args(), trials);
    reuse::stop_all();
    drop(temporary);
    conclusion.exit();
}
