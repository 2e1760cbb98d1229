//! Schedules: scripted scenarios that need exact timing. Each fails if the rule that it is named after is removed.
//!
//! They control a few [`Shards`](crate::shards::Shards) step by step. Behaviour that random runs reach is left to the
//! simulator.

mod any_node;
mod ballots;
mod checkpoints;
mod claims;
mod compression;
mod damage;
mod dead_ends;
mod elections;
pub(crate) mod embedding;
mod epochs;
mod extents;
mod frames;
mod growth;
pub(crate) mod holes;
mod idle;
mod incarnations;
mod lane;
mod links;
mod load;
mod long_links;
mod machine_starts;
mod neighbours;
mod on_demand;
mod overload;
mod readers;
mod request_ids;
mod slow_disks;
mod space;
mod stalled_machines;
mod stops;
mod transfers;
mod voters;
mod writers;

/// A scripted scenario.
pub struct Schedule {
    /// The property that it checks.
    pub name: &'static str,
    /// Runs the scenario, and panics if the property is violated.
    pub run: fn(),
    /// The planted bugs that it catches.
    pub shows: &'static [&'static str],
}

/// Runs a scenario.
///
/// # Errors
/// The text of its panic.
pub fn failure_of<T>(run: impl FnOnce() -> T + std::panic::UnwindSafe) -> Result<T, String> {
    std::panic::catch_unwind(run).map_err(|panic| match panic.downcast_ref::<&str>() {
        Some(text) => (*text).to_owned(),
        None => panic.downcast_ref().cloned().unwrap_or_else(|| "a panic".to_owned()),
    })
}

/// Schedules, each with the bugs that it catches.
macro_rules! schedules {
    ($($run:ident $(shows $($bug:ident)+)?,)+) => {
        &[$($crate::schedules::Schedule {
            name: stringify!($run),
            run: $run,
            shows: &[$($(stringify!($bug),)+)?],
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
            any_node::SCHEDULES,
            claims::SCHEDULES,
            compression::SCHEDULES,
            neighbours::SCHEDULES,
            damage::SCHEDULES,
            holes::SCHEDULES,
            dead_ends::SCHEDULES,
            extents::SCHEDULES,
            elections::SCHEDULES,
            embedding::SCHEDULES,
            incarnations::SCHEDULES,
            machine_starts::SCHEDULES,
            links::SCHEDULES,
            long_links::SCHEDULES,
            on_demand::SCHEDULES,
            overload::SCHEDULES,
            readers::SCHEDULES,
            request_ids::SCHEDULES,
            slow_disks::SCHEDULES,
            space::SCHEDULES,
            stalled_machines::SCHEDULES,
            stops::SCHEDULES,
            writers::SCHEDULES,
        ])
        .chain([crate::leases::SCHEDULES, crate::lone::SCHEDULES, crate::moved::SCHEDULES, crate::placed::SCHEDULES])
        .chain([crate::placed::copies::SCHEDULES, crate::placed::room::SCHEDULES])
        .flatten()
}
