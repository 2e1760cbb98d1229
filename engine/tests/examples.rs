//! The examples run, with any Cargo features.

// Their `main`s are public so that they can run here, and each includes the shared code as its own module.
#![allow(unreachable_pub, clippy::duplicate_mod)]

#[path = "../examples/echo.rs"]
mod echo;
#[path = "../examples/election.rs"]
mod election;
#[path = "../examples/kv.rs"]
mod kv;
#[path = "../examples/state_machine.rs"]
mod state_machine;
#[path = "../examples/tail.rs"]
mod tail;

#[test]
fn the_echo_example_runs() {
    echo::main().unwrap();
}

#[test]
fn the_election_example_runs() {
    election::main().unwrap();
}

#[test]
fn the_kv_example_runs() {
    kv::main().unwrap();
}

#[test]
fn the_state_machine_example_runs() {
    state_machine::main().unwrap();
}

#[test]
fn the_tail_example_runs() {
    tail::main().unwrap();
}

#[test]
fn a_config_is_refused_by_the_name_of_a_missing_feature() {
    use synod::Config;
    use synod::config::{IoDriver, Member, MetricsConfig, TlsConfig};
    let config = || Config::new(7, 1, "data", vec![Member { node: 1, address: ([127, 0, 0, 1], 7000).into() }]);
    for (name, is_built, result) in [
        ("tls", cfg!(feature = "tls"), Config { tls: Some(TlsConfig::new("a", "b", "c")), ..config() }.validate()),
        (
            "metrics",
            cfg!(feature = "metrics"),
            Config { metrics: Some(MetricsConfig::default()), ..config() }.validate(),
        ),
        ("uring", cfg!(feature = "io-uring"), IoDriver::Uring.resolve(1).map(drop)),
    ] {
        assert_eq!(
            result.is_err_and(|error| error.to_string().contains(&format!("feature `{name}`"))),
            !is_built,
            "{name}"
        );
    }
}
