//! Randomness from the system, for ids and seeds.

/// 128 bits from the operating system's generator; never 0, which means "none".
pub(crate) fn random_u128() -> u128 {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).expect("the system gives randomness");
    u128::from_le_bytes(bytes).max(1)
}
