//! Schedules with exact timing: each breaks a promise when the rule that it is named for is left out.
//!
//! They drive a few [`Shards`](crate::shards::Shards) by hand. What takes exact timing is shown here; what happens by
//! itself in many runs is left to the simulator.

use synod_core::planted::AnyBug;

mod ballots;
mod checkpoints;
pub(crate) mod embedding;
mod epochs;
mod frames;
mod growth;
mod idle;
mod lane;
mod load;
mod on_demand;
mod request_ids;
mod slow_disks;
mod space;
mod stops;
mod transfers;
mod voters;

/// A schedule. It panics when what it is named for does not hold.
pub struct Schedule {
    /// What holds.
    pub name: &'static str,
    /// Carries it out.
    pub run: fn(),
    /// The planted bugs that it catches.
    pub shows: &'static [AnyBug],
}

/// Schedules, each with the bugs that it catches.
macro_rules! schedules {
    ($($run:ident $(shows $($bug:ident)+)?,)+) => {
        &[$($crate::schedules::Schedule {
            name: stringify!($run),
            run: $run,
            shows: &[$($(synod_core::planted::AnyBug::$bug,)+)?],
        },)+]
    };
}
pub(crate) use schedules;

/// All schedules.
pub fn all() -> impl Iterator<Item = &'static Schedule> {
    let parts = [ballots::SCHEDULES, checkpoints::SCHEDULES, frames::SCHEDULES, growth::SCHEDULES, idle::SCHEDULES];
    parts
        .into_iter()
        .chain([epochs::SCHEDULES, lane::SCHEDULES, load::SCHEDULES, transfers::SCHEDULES, voters::SCHEDULES])
        .chain([
            embedding::SCHEDULES,
            on_demand::SCHEDULES,
            request_ids::SCHEDULES,
            slow_disks::SCHEDULES,
            space::SCHEDULES,
            stops::SCHEDULES,
        ])
        .chain([crate::leases::SCHEDULES, crate::lone::SCHEDULES, crate::moved::SCHEDULES, crate::placed::SCHEDULES])
        .flatten()
}
