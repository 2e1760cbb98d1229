//! Schedules with exact timing, each by its name: see `synod_sim::schedules`.

use synod_sim::schedules;

/// A test for each schedule.
macro_rules! tests {
    ($($name:ident,)+) => {
        $(#[test]
        fn $name() {
            let named = |of: &&schedules::Schedule| of.name == stringify!($name);
            (schedules::all().find(named).expect("a schedule has this name").run)();
        })+

        #[test]
        fn every_schedule_has_a_test_of_its_name() {
            let tests = [$(stringify!($name)),+];
            let without: Vec<_> = schedules::all().map(|of| of.name).filter(|name| !tests.contains(name)).collect();
            assert!(without.is_empty(), "{without:?}");
        }
    };
}

tests! {
    a_lease_counts_from_when_heartbeats_were_sent,
    a_lease_read_asks_nobody,
    with_quorum_reads_a_lease_is_not_enough,
    a_leader_whose_machine_stood_still_asks_before_it_reads,
    a_follower_reads_at_its_leaders_point,
    a_lease_lapses_before_its_voters_elect_another,
    a_lease_ends_before_voters_whose_clocks_run_fast_elect,
    a_stale_leader_reads_nothing_by_its_lease,
    a_voter_that_restarts_promises_nobody_at_once,
    a_binding_in_a_lapsed_epoch_makes_no_lease,
    a_transfer_that_fails_leaves_no_lease,
    a_transfer_hands_over_and_loses_nothing,
    a_round_that_was_asked_before_a_read_does_not_confirm_it,
    a_group_stays_where_a_user_has_sent_it,
    a_group_whose_leader_is_lost_goes_home,
    a_group_stays_where_a_user_wants_it_already,
    a_transfer_to_one_that_lags_stops_nothing,
    a_leader_with_a_slow_disk_hands_over_until_it_recovers,
    leadership_stays_where_all_disks_are_slow,
    a_short_stall_of_a_disk_moves_no_leader,
    a_node_with_a_slow_disk_lets_others_campaign_first,
    a_leader_that_stops_hands_over_first,
    a_leader_hands_over_where_all_disks_are_slow,
    thousands_of_groups_are_spread_over_the_nodes_that_stay,
    nodes_that_stop_together_leave_no_outcome_unknown,
    a_follower_that_stops_leaves_no_outcome_unknown,
    a_stop_without_a_successor_does_not_wait,
    a_stop_tries_another_successor,
    a_stop_ends_although_no_successor_takes_over,
    a_vote_is_never_in_the_log_without_its_group,
    what_waits_for_longer_than_queue_ms_max_is_refused,
    a_large_entry_is_put_together_without_the_clock,
    the_cache_fills_only_for_readers_and_voters_that_lag,
    a_guest_goes_home_to_meet_a_node_with_other_shards,
    one_shard_of_a_node_does_not_stand_for_another,
    groups_that_fill_each_segment_stop_the_node_with_the_remedy,
    a_group_moves_whole_or_not_at_all,
    a_guest_ends_whole_or_not_at_all,
    a_voter_that_moves_stays_bound,
    a_node_that_gets_a_group_back_is_another_replica,
    a_replica_that_has_moved_away_is_not_made_again,
    a_leader_whose_directory_lags_changes_no_voter,
    the_report_of_one_move_does_not_end_the_next,
    an_old_replica_stays_until_the_new_one_is_durable,
    the_successor_of_an_only_voter_leads_above_it,
    a_log_is_given_up_only_for_what_a_restart_finds,
    a_larger_node_gets_more_new_groups,
    a_node_gets_no_more_groups_than_its_segments_hold,
    one_of_two_creates_wins_whenever_the_leader_dies,
    drains_in_one_turn_take_turns,
    a_fenced_node_gets_no_vote,
    a_forgotten_node_stays_so_after_power_cuts,
    a_move_survives_a_power_cut_at_any_step,
    what_cannot_be_placed_is_refused_with_what_can,
    a_group_that_stays_after_all_follows_nobody_who_is_gone,
    a_group_moves_although_its_checkpoint_has_rotted,
    no_ballot_is_begun_again_after_a_power_cut,
    an_entry_is_void_without_the_one_before_it,
    a_change_of_voters_waits_for_what_was_proposed_before_it,
    one_who_knows_older_voters_is_promised_nothing,
    a_change_of_voters_that_is_lost_with_its_leader_is_answered,
    a_node_that_is_introduced_under_load_becomes_a_voter,
    introductions_reach_who_was_away_and_one_of_them_counts,
    what_the_log_counts_on_a_checkpoint_for_is_in_it,
    what_a_machine_has_not_synced_stays_in_the_log,
    who_fetches_a_checkpoint_under_load_catches_up,
    checkpoint_and_log_join_after_a_restart,
    who_lacks_a_state_lets_others_lead,
    all_groups_that_keep_the_log_take_checkpoints_together,
    a_node_that_stops_writes_what_it_has_learned,
    a_frame_in_anothers_place_is_damage,
    a_frame_that_rots_before_a_later_segment_is_damage,
    a_page_that_cannot_be_read_is_damage,
    every_proposal_is_answered,
    slots_hold_no_more_entries_than_they_may,
    followers_of_a_busy_group_learn_what_all_have,
    a_voter_that_is_waited_for_hurries,
    a_laggard_of_a_quiet_cluster_does_not_wait,
    a_laggard_gains_on_a_busy_group,
    who_has_applied_something_else_than_most_ends,
    idle_groups_cost_no_message,
    elections_of_many_groups_do_not_flood_a_slow_peer,
    elections_of_many_groups_share_frames,
    elections_of_many_groups_end_on_a_slow_machine,
    a_node_that_is_down_costs_no_message_per_group,
    many_groups_that_pause_send_only_hints,
    a_frame_has_the_slots_of_1024_groups_at_most,
    groups_go_home_in_growing_numbers,
    who_has_no_vote_is_told_and_hardly_asks,
    a_leader_stays_while_its_connections_stand_still,
    a_leader_is_lost_behind_connections_that_stand_still,
    a_lane_ends_with_its_connection,
    datagrams_of_an_older_connection_change_nothing,
    without_answers_heartbeats_go_over_the_connections,
    a_node_without_datagrams_is_spoken_to_over_its_connections,
    no_disorder_of_datagrams_makes_a_lease_longer,
}
