//! The encoding of a configuration, on disk and on the wire: little-endian 64-bit words.

use synod_core::{Configuration, MemberId, ReplicaId, Voter};

use crate::bytes::Reader;

pub(crate) fn encode(configuration: &Configuration) -> Vec<u8> {
    numbers(configuration).flat_map(u64::to_le_bytes).collect()
}

/// Version, next member id, phase-2 quorum and voter count; then each voter's member id, node and replica id (low half
/// first).
pub(crate) fn numbers(configuration: &Configuration) -> impl Iterator<Item = u64> + '_ {
    let Configuration { version, next_member, phase_2, voters } = configuration;
    let head = [*version, u64::from(*next_member), u64::from(*phase_2), voters.len() as u64];
    head.into_iter().chain(voters.iter().flat_map(|voter| {
        let replica = voter.replica.0;
        [u64::from(voter.member.0), voter.node, replica as u64, (replica >> 64) as u64]
    }))
}

/// Returns `None` if the bytes are malformed or the configuration is illegal.
pub(crate) fn decode(bytes: &[u8]) -> Option<Configuration> {
    let mut reader = Reader::new(bytes);
    let configuration = take(&mut reader.words())?;
    let lacks_voters = configuration.voters.is_empty() && !configuration.is_end();
    if !reader.is_empty() || lacks_voters {
        return None;
    }
    Some(configuration)
}

/// Decodes a configuration from the next words.
pub(crate) fn take(numbers: &mut dyn Iterator<Item = u64>) -> Option<Configuration> {
    let version = numbers.next()?;
    let next_member = u16::try_from(numbers.next()?).ok()?;
    let phase_2 = u16::try_from(numbers.next()?).ok()?;
    let count = numbers.next()?;
    if count > synod_core::replica::VOTERS_MAX as u64 || version > i64::MAX as u64 {
        return None;
    }
    let mut voters = Vec::with_capacity(count as usize);
    for _ in 0..count {
        let member = MemberId(u16::try_from(numbers.next()?).ok()?);
        let node = numbers.next()?;
        let low = numbers.next()?;
        let high = numbers.next()?;
        voters.push(Voter { member, node, replica: ReplicaId(u128::from(high) << 64 | u128::from(low)) });
    }
    let configuration = Configuration { version, next_member, phase_2, voters };
    configuration.is_legal().then_some(configuration)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_configuration_comes_back() {
        let genesis = Configuration::genesis([(4, ReplicaId(u128::MAX >> 1)), (9, ReplicaId(3))]);
        let next = genesis.replace(9, ReplicaId(1 << 70)).unwrap();
        let witness = genesis.add(7, ReplicaId(5).of_kind(true)).unwrap();
        for configuration in [next, witness, genesis.resize(1).unwrap(), genesis.end(), genesis] {
            let bytes = encode(&configuration);
            assert_eq!(decode(&bytes), Some(configuration));
            assert_eq!(decode(&bytes[..bytes.len() - 8]), None);
            assert_eq!(decode(&[&bytes[..], &[0; 8]].concat()), None);
        }
    }

    #[test]
    fn one_that_names_a_voter_twice_is_refused() {
        let mut twice = Configuration::genesis([(4, ReplicaId(1)), (9, ReplicaId(3))]);
        twice.voters[1] = twice.voters[0];
        assert_eq!(decode(&encode(&twice)), None);
    }

    #[test]
    fn one_in_which_more_choose_than_there_are_is_refused() {
        let mut few = Configuration::genesis([(4, ReplicaId(1)), (9, ReplicaId(3))]);
        few.phase_2 = 3;
        assert_eq!(decode(&encode(&few)), None);
    }

    proptest! {
        #[test]
        fn random_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            if let Some(configuration) = decode(&bytes) {
                prop_assert_eq!(encode(&configuration), bytes);
            }
        }
    }
}
