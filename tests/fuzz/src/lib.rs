//! The shared entry point of the libFuzzer targets.

/// Gives an input to the decoder of this name.
///
/// # Panics
/// If there is no such decoder, or a check fails.
pub fn check(name: &str, input: &[u8]) {
    let target = synod_sim::fuzz::target(name).expect("each program is named after a target");
    target.check_or_panic(input, |run| allocation_counter::measure(run).bytes_max);
}
