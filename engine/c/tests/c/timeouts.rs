//! Every function of the header either ends by its timeout in `tests/timeouts.c`, or is listed here as having none.

use crate::package::Package;

const HEADER: &str = include_str!("../../include/synod.h");
const PROGRAM: &str = include_str!("../timeouts.c");

/// They do not wait for a shard or a node.
const IMMEDIATE: &str = "version error_new error_free result_free then wait may_block config_new config_set config_free \
    client_open respond writer_opened_at writer_free subscribe subscription_free catalog_group set_logger remembered_for";
/// They take no timeout, and wait until they are done.
const UNLIMITED: &str = "node_init node_start stop handle_free take_checkpoint";

#[test]
fn each_function_has_a_row_or_no_timeout() {
    let code = String::from_iter(HEADER.lines().filter(|line| !line.trim_start().starts_with("//")));
    let rows = String::from_iter(PROGRAM.lines().filter(|line| line.trim_start().starts_with("ROW(")));
    let untimed = Vec::from_iter(IMMEDIATE.split_whitespace().chain(UNLIMITED.split_whitespace()));
    let mut found = Vec::new();
    for (before, parameters) in code.split(';').filter_map(|declaration| declaration.split_once('(')) {
        // A pointer to a function has a space before its parenthesis.
        let Some(name) = before.rsplit([' ', '*']).next().and_then(|name| name.strip_prefix("synod_")) else {
            continue;
        };
        let is_untimed = untimed.contains(&name) && !parameters.contains("timeout_ms");
        assert!(is_untimed || rows.contains(&format!("synod_{name}(")), "tests/timeouts.c has no row for synod_{name}");
        found.push(name);
    }
    assert!(untimed.iter().all(|name| found.contains(name)), "the header has only {found:?}");
}

#[test]
fn calls_end_while_the_shard_is_blocked() {
    Package::install().run(
        "cc -std=c23 -Wall -Wextra -Werror -pthread -I prefix/include \"$SOURCE/tests/timeouts.c\" -L prefix/lib -lsynod \
         && LD_LIBRARY_PATH=prefix/lib ./a.out $HOST",
    );
}
