//! The calls that copy a replica of a group without a quorum.

use super::writers::{SimCall, SimOutcome};
use crate::codec::wire::log_calls::{LogOutcome, Operation};
use crate::codec::wire::survivors::{Adoption, SurvivorCall};
use crate::state::varint;

impl SimCall {
    /// Asks a replica for the entries that a rebuild adopts.
    pub fn adoption(uid: u128) -> Self {
        Self::new(Some(uid), Operation::Survivor(SurvivorCall::Adoption))
    }
}

impl SimOutcome {
    /// For the outcome of [`SimCall::adoption`]: the first adopted index, and the entries from there on. `call` makes a
    /// further call at the same replica.
    ///
    /// # Panics
    /// If a call has failed.
    pub fn adopted(&self, mut call: impl FnMut(SimCall) -> Self) -> (u64, Vec<Vec<u8>>) {
        let Adoption { state, batches, .. } = varint::decode(self.data()).expect("it is an adoption");
        let mut entries = Vec::new();
        for batch in &batches {
            let mut body = Vec::new();
            for slot in batch.slots.clone() {
                let operation = Operation::Survivor(SurvivorCall::Body { slot });
                body.extend(call(SimCall::new(Some(state.bounds.uid), operation)).data());
            }
            let decoded = batch.decode(&body, &mut Vec::new()).expect("the body is intact");
            entries.extend(decoded.iter().map(<[u8]>::to_vec));
        }
        (state.bounds.next_index - entries.len() as u64, entries)
    }

    fn data(&self) -> &[u8] {
        let LogOutcome::Data(data) = &self.0 else { panic!("the call has failed: {:?}", self.0) };
        data
    }
}
