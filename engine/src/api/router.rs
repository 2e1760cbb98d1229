//! Multiplexes several state machines in one group: each entry is prefixed with its state machine's number.
//!
//! Invariants: each state machine gets its own entries without the prefix, in order, exactly once, even if it is ahead
//! of the others. The router's durable index never exceeds what all of them have persisted. All replicas skip the same
//! entries: those too short for a prefix, and those excluded by [`Router::without`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, Read, Write};

use crate::api::batch::{Batch, Entries};
use crate::api::formats::{Format, Formats};
use crate::api::machine::{Checkpoint, CommittedBatch, MachineError, StateMachine};

/// Size of the entry prefix that holds a state machine's number.
const NUMBER_BYTES: usize = 4;
/// Maximum chunk size within one state machine's section of a checkpoint.
const CHUNK_BYTES: usize = 64 << 10;

/// Consecutive entries for one state machine, without their prefixes.
struct Run<'a> {
    number: u32,
    first_index: u64,
    entries: Vec<&'a [u8]>,
}

struct Routed {
    machine: Box<dyn StateMachine>,
    /// The index up to which the state machine is up to date: entries up to here are not delivered again.
    applied: u64,
    /// The index of the last entry delivered to this state machine.
    last_delivered: u64,
}

impl Routed {
    fn new(machine: Box<dyn StateMachine>) -> Self {
        let applied = machine.durable_index();
        Self { machine, applied, last_delivered: applied }
    }

    /// The effective durable index: `applied`, if the state machine has persisted all of its own entries.
    fn durable(&self, applied: u64) -> u64 {
        let durable = self.machine.durable_index();
        if durable >= self.last_delivered { durable.max(applied) } else { durable }
    }
}

/// A state machine that routes each entry to a nested state machine, selected by a 4-byte little-endian prefix.
///
/// Nested state machines may be in memory or on disk, each with its own durable index; the lowest one limits log
/// trimming. An on-disk state machine that gets few entries should persist the index that it receives in [passed].
///
/// The leader rejects entries without a known prefix. If such an entry reaches the log anyway, there are two cases. An
/// entry too short for a prefix is invalid on every node, so it is skipped and an error is logged. An entry with an
/// unknown number stops the node, because other nodes may have that state machine. See [`Router::without`].
///
/// [passed]: StateMachine::passed
pub struct Router {
    machines: BTreeMap<u32, Routed>,
    /// Numbers of state machines that were removed on all nodes.
    without: BTreeSet<u32>,
    applied: u64,
    /// The last index of each applied batch that is not yet durable in every state machine.
    ends: VecDeque<u64>,
    durable_at_start: u64,
}

impl Router {
    /// Creates a router from numbered state machines. Every replica of the group must use the same numbers.
    pub fn new(machines: impl IntoIterator<Item = (u32, Box<dyn StateMachine>)>) -> Self {
        let machines: BTreeMap<u32, Routed> =
            machines.into_iter().map(|(number, machine)| (number, Routed::new(machine))).collect();
        let durable = machines.values().map(|routed| routed.applied).min().unwrap_or(0);
        let without = BTreeSet::new();
        Self { machines, without, applied: durable, ends: VecDeque::new(), durable_at_start: durable }
    }

    /// Skips the entries and checkpoint sections of state machines that were removed or never existed. Set this on all
    /// nodes: their state is discarded.
    #[must_use]
    pub fn without(mut self, numbers: impl IntoIterator<Item = u32>) -> Self {
        self.without.extend(numbers);
        self.without.retain(|number| !self.machines.contains_key(number));
        self
    }

    /// The nested state machine with this number, if it has type `M`. Useful in
    /// [`Handle::query`](crate::Handle::query).
    pub fn machine<M: StateMachine>(&self, number: u32) -> Option<&M> {
        (&*self.machines.get(&number)?.machine as &dyn std::any::Any).downcast_ref()
    }

    /// Prefixes an entry, or a [query's](StateMachine::query_bytes) request, with a state machine's number.
    pub fn entry(number: u32, entry: &[u8]) -> Vec<u8> {
        [&number.to_le_bytes(), entry].concat()
    }

    /// Splits an entry into its state machine number and payload; `None` if all nodes skip it.
    fn number_of<'a>(&self, index: u64, entry: &'a [u8]) -> Option<(u32, &'a [u8])> {
        let Some((number, rest)) = entry.split_first_chunk::<NUMBER_BYTES>() else {
            tracing::error!(
                index,
                bytes = entry.len(),
                "skipping an entry that is too short for a state machine number"
            );
            return None;
        };
        let number = u32::from_le_bytes(*number);
        (!self.without.contains(&number)).then_some((number, rest))
    }

    /// Delivers consecutive entries to one state machine, skipping those it has already applied.
    fn deliver(&mut self, batch: &CommittedBatch<'_>, run: Run<'_>) -> Result<(), MachineError> {
        let Run { number, first_index: first, entries } = run;
        let routed = self.machines.get_mut(&number).ok_or_else(|| {
            format!(
                "index {first} is for state machine {number}, which this node lacks: restart the node with that state \
                 machine or, if it was removed, restart all nodes with `Router::without([{number}])`"
            )
        })?;
        let skipped = (routed.applied + 1).saturating_sub(first) as usize;
        let Some(entries) = entries.get(skipped..).filter(|entries| !entries.is_empty()) else { return Ok(()) };
        let mut own = Entries::new();
        for entry in entries {
            own.append_one(entry);
        }
        let body = own.parts(&mut Vec::new()).concat();
        let entries_of = Batch::decode(&body).map_err(|error| error.to_string())?;
        let first_index = first + skipped as u64;
        routed.machine.apply(&batch.with_entries(first_index, entries_of))?;
        routed.last_delivered = first_index + entries.len() as u64 - 1;
        routed.applied = routed.last_delivered;
        Ok(())
    }
}

impl StateMachine for Router {
    fn durable_index(&self) -> u64 {
        let durable = self.machines.values().map(|routed| routed.durable(self.applied)).min().unwrap_or(self.applied);
        // Round down to a batch boundary, so that replay starts at the beginning of a batch.
        let at = self.ends.partition_point(|end| *end <= durable);
        at.checked_sub(1).map_or(self.durable_at_start, |at| self.ends[at])
    }

    fn stored_uid(&self) -> Option<u128> {
        let uids = self.machines.values().filter_map(|routed| routed.machine.stored_uid());
        // Data of several groups is no group's.
        uids.reduce(|one, other| if one == other { one } else { 0 })
    }

    fn store_uid(&mut self, uid: u128) -> Result<(), MachineError> {
        self.machines.values_mut().try_for_each(|routed| routed.machine.store_uid(uid))
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
        let mut run: Option<Run<'_>> = None;
        let mut index = batch.first_index;
        for entry in batch.entries.iter() {
            let routed = self.number_of(index, entry);
            match (&mut run, routed) {
                (Some(run), Some((number, rest))) if run.number == number => run.entries.push(rest),
                (_, routed) => {
                    let next = routed.map(|(number, rest)| Run { number, first_index: index, entries: vec![rest] });
                    if let Some(before) = std::mem::replace(&mut run, next) {
                        self.deliver(batch, before)?;
                    }
                }
            }
            index += 1;
        }
        if let Some(last) = run {
            self.deliver(batch, last)?;
        }
        self.applied = index - 1;
        for routed in self.machines.values_mut().filter(|routed| routed.applied < index - 1) {
            routed.machine.passed(index - 1);
            routed.applied = index - 1;
        }
        let durable = self.durable_index();
        while self.ends.front().is_some_and(|end| *end < durable) {
            self.ends.pop_front();
        }
        self.ends.push_back(self.applied);
        Ok(())
    }

    /// Keeps entries without a valid prefix out of the log.
    fn prepares_proposals(&self) -> bool {
        true
    }

    fn before_propose(&mut self, entry: &[u8]) -> Result<Option<Vec<u8>>, MachineError> {
        let (number, rest) = entry
            .split_first_chunk::<NUMBER_BYTES>()
            .ok_or("the entry is too short for a state machine number: see `Router::entry`")?;
        let number = u32::from_le_bytes(*number);
        let routed = self.machines.get_mut(&number).ok_or_else(|| format!("there is no state machine {number}"))?;
        if !routed.machine.prepares_proposals() {
            return Ok(None);
        }
        let prepared = routed.machine.before_propose(rest)?;
        Ok(prepared.map(|prepared| Self::entry(number, &prepared)))
    }

    /// A request has the same prefix as an entry. The response has none.
    fn query_bytes(&self, request: &[u8]) -> Result<Vec<u8>, MachineError> {
        let (number, rest) = request
            .split_first_chunk::<NUMBER_BYTES>()
            .ok_or("the request is too short for a state machine number: see `Router::entry`")?;
        let number = u32::from_le_bytes(*number);
        let routed = self.machines.get(&number).ok_or_else(|| format!("there is no state machine {number}"))?;
        routed.machine.query_bytes(rest)
    }

    fn takes_checkpoints(&self) -> bool {
        self.machines.values().all(|routed| routed.machine.takes_checkpoints())
    }

    fn checkpoints_on_demand(&self) -> bool {
        self.machines.values().all(|routed| routed.machine.checkpoints_on_demand())
    }

    fn checkpoint(&mut self) -> Result<Box<dyn Checkpoint>, MachineError> {
        let mut sections = Vec::new();
        for (number, routed) in &mut self.machines {
            // A state machine may be ahead of the router, so its checkpoint section records its own index.
            let index = routed.applied.max(self.applied);
            sections.push(Section { number: *number, index, view: routed.machine.checkpoint()? });
        }
        Ok(Box::new(Sections(sections)))
    }

    fn restore(&mut self, index: u64, input: &mut dyn Read) -> Result<(), MachineError> {
        let mut own = self.machines.iter_mut();
        for _ in 0..read_number(input)? {
            let stored = read_number(input)?;
            let applied = read_number(input)?;
            let mut section = SectionReader { input, left: 0, ended: false };
            if !u32::try_from(stored).is_ok_and(|stored| self.without.contains(&stored)) {
                let Some((_, routed)) = own.next().filter(|(number, _)| u64::from(**number) == stored) else {
                    return Err(format!(
                        "the checkpoint has state machine {stored}, which does not match this node's: restart it with \
                         the other nodes' state machines or, if that one was removed, all with \
                         `Router::without([{stored}])`"
                    )
                    .into());
                };
                routed.machine.restore(applied, &mut section)?;
                routed.applied = applied;
                routed.last_delivered = applied;
            }
            // A state machine need not read its checkpoint section to the end.
            io::copy(&mut section, &mut io::sink())?;
        }
        if let Some((number, _)) = own.next() {
            return Err(format!("the checkpoint has no state machine {number}, but this node does").into());
        }
        self.applied = index;
        self.ends = [index].into();
        self.durable_at_start = self.durable_at_start.min(index);
        Ok(())
    }

    fn dropped(&mut self) {
        for routed in self.machines.values_mut() {
            routed.machine.dropped();
        }
    }

    fn skips_what_it_holds(&self) -> bool {
        true
    }

    fn formats(&self) -> Formats {
        self.machines.iter().fold(Formats::default(), |all, (number, routed)| {
            all.with_nested(number.to_le_bytes(), routed.machine.formats())
        })
    }

    fn formats_of_state(&self) -> Vec<Format> {
        self.machines.values().flat_map(|routed| routed.machine.formats_of_state()).collect()
    }
}

struct Section {
    number: u32,
    index: u64,
    view: Box<dyn Checkpoint>,
}

/// `[count]`, then for each state machine `[number][index]` and chunks of `[length][bytes]`, ended by length 0. All
/// integers are 8 bytes.
struct Sections(Vec<Section>);

impl Checkpoint for Sections {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&(self.0.len() as u64).to_le_bytes())?;
        for Section { number, index, view } in self.0 {
            out.write_all(&u64::from(number).to_le_bytes())?;
            out.write_all(&index.to_le_bytes())?;
            view.write(&mut SectionWriter { out })?;
            out.write_all(&0u64.to_le_bytes())?;
        }
        Ok(())
    }
}

struct SectionWriter<'a> {
    out: &'a mut dyn Write,
}

impl Write for SectionWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(CHUNK_BYTES)];
        if !chunk.is_empty() {
            self.out.write_all(&(chunk.len() as u64).to_le_bytes())?;
            self.out.write_all(chunk)?;
        }
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct SectionReader<'a> {
    input: &'a mut dyn Read,
    left: u64,
    ended: bool,
}

impl Read for SectionReader<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.left == 0 && !self.ended {
            self.left = read_number(self.input)?;
            self.ended = self.left == 0;
        }
        let most = out.len().min(usize::try_from(self.left).unwrap_or(usize::MAX));
        if self.ended || most == 0 {
            return Ok(0);
        }
        let read = self.input.read(&mut out[..most])?;
        if read == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.left -= read as u64;
        Ok(read)
    }
}

fn read_number(input: &mut dyn Read) -> io::Result<u64> {
    let mut bytes = [0; 8];
    input.read_exact(&mut bytes)?;
    Ok(u64::from_le_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;

    /// The (index, entry) pairs delivered to a state machine.
    type Seen = Arc<Mutex<Vec<(u64, Vec<u8>)>>>;

    struct Remembers {
        seen: Seen,
        durable: Arc<Mutex<u64>>,
    }

    impl StateMachine for Remembers {
        fn durable_index(&self) -> u64 {
            *self.durable.lock().unwrap()
        }

        fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
            let entries = (batch.first_index..).zip(batch.entries.iter());
            self.seen.lock().unwrap().extend(entries.map(|(index, entry)| (index, entry.to_vec())));
            Ok(())
        }

        fn prepares_proposals(&self) -> bool {
            true
        }

        fn before_propose(&mut self, entry: &[u8]) -> Result<Option<Vec<u8>>, MachineError> {
            match entry {
                b"stamp" => Ok(Some(b"stamped".to_vec())),
                b"refuse" => Err("as asked".into()),
                _ => Ok(None),
            }
        }

        fn takes_checkpoints(&self) -> bool {
            true
        }

        fn checkpoint(&mut self) -> Result<Box<dyn Checkpoint>, MachineError> {
            let seen = self.seen.lock().unwrap();
            Ok(Box::new(seen.iter().flat_map(|(index, _)| index.to_le_bytes()).collect::<Vec<u8>>()))
        }

        fn restore(&mut self, _: u64, input: &mut dyn Read) -> Result<(), MachineError> {
            let mut bytes = Vec::new();
            input.read_to_end(&mut bytes)?;
            let indexes = bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes);
            *self.seen.lock().unwrap() = indexes.map(|index| (index, Vec::new())).collect();
            Ok(())
        }
    }

    struct One {
        seen: Seen,
        durable: Arc<Mutex<u64>>,
    }

    fn router(durable: [u64; 2]) -> (Router, [One; 2]) {
        let ones = durable.map(|durable| One { seen: Seen::default(), durable: Arc::new(Mutex::new(durable)) });
        let machine = |one: &One| -> Box<dyn StateMachine> {
            Box::new(Remembers { seen: Arc::clone(&one.seen), durable: Arc::clone(&one.durable) })
        };
        (Router::new([(1, machine(&ones[0])), (2, machine(&ones[1]))]), ones)
    }

    #[test]
    fn the_machine_of_an_entry_has_the_last_word_on_it() {
        let (mut router, _) = router([0, 0]);
        assert!(router.prepares_proposals());
        let stamped = router.before_propose(&Router::entry(2, b"stamp")).unwrap();
        assert_eq!(stamped, Some(Router::entry(2, b"stamped")));
        assert_eq!(router.before_propose(&Router::entry(1, b"as it is")).unwrap(), None);
        for (entry, reason) in [
            (Router::entry(1, b"refuse"), "as asked"),
            (Router::entry(3, b""), "no state machine 3"),
            (vec![1], "too short"),
        ] {
            assert!(router.before_propose(&entry).unwrap_err().to_string().contains(reason));
        }
    }

    fn apply(router: &mut Router, first_index: u64, to: &[u32]) -> Result<(), MachineError> {
        let mut entries = Entries::new();
        to.iter().for_each(|number| entries.push(&Router::entry(*number, b"entry")).unwrap());
        let body = entries.parts(&mut Vec::new()).concat();
        router.apply(&CommittedBatch::new(9, first_index, Batch::decode(&body).unwrap()))
    }

    fn indexes(one: &One) -> Vec<u64> {
        one.seen.lock().unwrap().iter().map(|(index, _)| *index).collect()
    }

    #[test]
    fn each_machine_gets_what_is_for_it() {
        let (mut router, [one, two]) = router([0, 0]);
        apply(&mut router, 1, &[1, 1, 2, 1]).unwrap();
        assert_eq!((indexes(&one), indexes(&two)), (vec![1, 2, 4], vec![3]));
        assert!(one.seen.lock().unwrap().iter().all(|(_, entry)| entry == b"entry"));
        let second = router.machine::<Remembers>(2).unwrap();
        assert!(Arc::ptr_eq(&second.seen, &two.seen) && router.machine::<Router>(2).is_none());
    }

    #[test]
    fn a_machine_that_holds_more_is_not_fed_again() {
        let (mut router, [one, two]) = router([3, 1]);
        assert_eq!(router.durable_index(), 1);
        apply(&mut router, 1, &[1, 2, 1]).unwrap();
        apply(&mut router, 4, &[1, 2]).unwrap();
        assert_eq!((indexes(&one), indexes(&two)), (vec![4], vec![2, 5]));
    }

    #[test]
    fn the_durable_index_is_the_end_of_a_batch_that_all_hold() {
        let (mut router, [one, two]) = router([0, 0]);
        apply(&mut router, 1, &[1, 2]).unwrap();
        apply(&mut router, 3, &[1, 1]).unwrap();
        assert_eq!(router.durable_index(), 0);
        *one.durable.lock().unwrap() = 3;
        assert_eq!(router.durable_index(), 0, "the second holds nothing");
        *two.durable.lock().unwrap() = 2;
        // Nothing after index 2 is for the second machine; the first holds only a part of the second batch.
        assert_eq!(router.durable_index(), 2);
        *one.durable.lock().unwrap() = 4;
        assert_eq!(router.durable_index(), 4);
    }

    #[test]
    fn one_checkpoint_holds_all_machines() {
        let (mut router_1, _) = router([0, 0]);
        apply(&mut router_1, 1, &[1, 2, 1]).unwrap();
        let mut bytes = Vec::new();
        router_1.checkpoint().unwrap().write(&mut bytes).unwrap();
        let (mut router_2, [one, two]) = router([0, 0]);
        router_2.restore(3, &mut &bytes[..]).unwrap();
        assert_eq!((indexes(&one), indexes(&two)), (vec![1, 3], vec![2]));
        apply(&mut router_2, 4, &[2]).unwrap();
        assert_eq!((indexes(&one), indexes(&two)), (vec![1, 3], vec![2, 4]));
        assert!(router_2.restore(3, &mut &bytes[..bytes.len() - 1]).is_err());
    }

    #[test]
    fn what_may_be_for_a_machine_elsewhere_stops_the_group() {
        let (mut router, _) = router([0, 0]);
        assert!(apply(&mut router, 1, &[1, 7]).unwrap_err().to_string().contains("machine 7"));
    }

    #[test]
    fn what_is_for_nobody_is_passed_over() {
        let (router, [one, two]) = router([0, 0]);
        let mut router = router.without([7, 1]);
        let mut entries = Entries::new();
        let one_of = |number| Router::entry(number, b"entry");
        for entry in [one_of(1), b"abc".to_vec(), one_of(1), one_of(7), one_of(7), one_of(2), b"".to_vec()] {
            entries.push(&entry).unwrap();
        }
        let body = entries.parts(&mut Vec::new()).concat();
        let batch = CommittedBatch::new(1, 1, Batch::decode(&body).unwrap());
        router.apply(&batch).unwrap();
        apply(&mut router, 8, &[1]).unwrap();
        assert_eq!((indexes(&one), indexes(&two)), (vec![1, 3, 8], vec![6]));
    }

    #[test]
    fn a_checkpoint_from_before_a_machine_was_taken_out_can_be_restored() {
        let (mut before, _) = router([0, 0]);
        apply(&mut before, 1, &[1, 2, 1]).unwrap();
        let mut bytes = Vec::new();
        before.checkpoint().unwrap().write(&mut bytes).unwrap();
        for taken_out in [1, 2] {
            let (mut router, [one, two]) = router([0, 0]);
            router.machines.remove(&taken_out);
            assert!(router.restore(3, &mut &bytes[..]).unwrap_err().to_string().contains("Router::without"));
            router.without([taken_out]).restore(3, &mut &bytes[..]).unwrap();
            let left = if taken_out == 1 { (vec![], vec![2]) } else { (vec![1, 3], vec![]) };
            assert_eq!((indexes(&one), indexes(&two)), left);
        }
        // And none from before it came.
        let (mut router, _) = router([0, 0]);
        router.machines.remove(&2);
        let mut bytes = Vec::new();
        router.checkpoint().unwrap().write(&mut bytes).unwrap();
        let (mut router, _) = self::router([0, 0]);
        assert!(router.restore(0, &mut &bytes[..]).unwrap_err().to_string().contains("no state machine 2"));
    }
}
