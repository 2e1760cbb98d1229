//! Aeron Cluster, whose replicas are the Java program in `aeron/`.

use std::process::{Command, ExitCode};

#[derive(clap::Args)]
struct Settings {
    /// How long an idle agent sleeps, in microseconds; with 0 it only yields
    #[arg(long, value_name = "N", default_value_t = 0)]
    idle_us: u32,
}

const JVM_FLAGS: &str = "-Xms256m -XX:+UseSerialGC -Dagrona.disable.bounds.checks=true \
    --add-opens=java.base/jdk.internal.misc=ALL-UNNAMED --add-opens=java.base/sun.nio.ch=ALL-UNNAMED \
    --add-opens=java.base/java.util.zip=ALL-UNNAMED";

fn main() -> ExitCode {
    harness::main(|replica, Settings { idle_us }| {
        anyhow::ensure!(replica.groups() == 1, "an Aeron cluster is one group");
        let classes = std::env::current_exe()?.with_file_name("aeron-replica");
        let mut java = Command::new("java");
        java.args(JVM_FLAGS.split(' ')).arg("-cp").arg(std::env::join_paths([classes.join("*"), classes])?);
        replica.become_program(java.arg("Replica").arg(idle_us.to_string()))
    })
}
