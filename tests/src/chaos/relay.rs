//! The `relay` plan: TCP proxies between the nodes delay, drop, duplicate and corrupt bytes. Clients connect directly.

use std::time::Duration;

use synod::Config;

use super::RunError;
use super::cluster::Environment;
use super::proxy::{Fault, Proxies};
use super::world::{World, millis};
use crate::disk::Dice;

/// Entries that must be acknowledged between two faults.
const ENTRIES_BETWEEN: u64 = 300;

const KINDS: [(&str, Fault); 7] = [
    ("late bytes", Fault::Delay(Duration::from_millis(40))),
    ("connections that end", Fault::Cut),
    ("connections that are reset", Fault::Reset),
    ("bytes that go nowhere", Fault::Swallow),
    ("changed bits", Fault::Corrupt),
    ("doubled pieces", Fault::Double),
    ("a slow link", Fault::Slow),
];

/// Loopback, with a proxy between any two nodes.
pub(super) fn environment(mut configs: Vec<Config>, seed: u64) -> Result<Environment, RunError> {
    let members = configs[0].members.clone();
    // Either node of a pair may dial. The first half of the proxies leads to the lower node id, the second half to the
    // higher.
    let down = (0..configs.len()).flat_map(|from| (0..from).map(move |to| (from, to)));
    let links: Vec<(usize, usize)> = down.clone().chain(down.map(|(from, to)| (to, from))).collect();
    let targets: Vec<_> = links.iter().map(|(_, to)| members[*to].address).collect();
    let proxies = Proxies::start(&targets, seed)?;
    for (link, (from, to)) in links.into_iter().enumerate() {
        configs[from].members[to].address = proxies.address(link);
    }
    Ok(Environment { members, proxies: Some(proxies), ..Environment::plain(configs) })
}

/// Injects faults for about this long, each kind at least once, on one link or (one time in three) on all.
pub(super) fn run(world: &mut World, dice: &mut Dice, seconds: u64) -> Result<(), RunError> {
    let time = Duration::from_secs(seconds);
    let (mut total, mut lengths) = (Duration::ZERO, Vec::new());
    while total < time || lengths.len() < KINDS.len() {
        let length = millis(dice, 100..1500);
        total += length + Duration::from_millis(500);
        lengths.push(length);
    }
    world.plan(lengths.len() as u64, time);
    for (at, length) in lengths.into_iter().enumerate() {
        if !world.has_time() {
            break;
        }
        let (kind, fault) = KINDS[at % KINDS.len()];
        let links = proxies(world).len() / 2;
        let set = |world: &World, link: usize, fault| {
            [link, link + links].iter().for_each(|relay| proxies(world).set(*relay, fault));
        };
        let all = dice.below(3) == 0;
        let touched: Vec<usize> = if all { (0..links).collect() } else { vec![dice.below(links)] };
        let before = proxies(world).touched();
        touched.iter().for_each(|link| set(world, *link, fault));
        world.sleep(length)?;
        if !all {
            world.await_progress(&format!("commits over the other links: {kind}"), 0)?;
        }
        // A fault counts only once it has affected bytes: the link may still be down from the last one.
        world.wait_for("bytes to disturb", |world| Ok(before < proxies(world).touched()))?;
        touched.iter().for_each(|link| set(world, *link, Fault::None));
        world.faults.happened(kind, 1);
        world.await_progress(&format!("commits after: {kind}"), ENTRIES_BETWEEN)?;
    }
    Ok(())
}

fn proxies(world: &World) -> &Proxies {
    world.environment.proxies.as_ref().expect("the ground of this plan has them")
}
