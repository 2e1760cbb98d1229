//! `synod generate`: completions and man pages, from the same source as `--help`.

use std::path::PathBuf;

use crate::error::{ToolError, at};
use crate::terminal::say;

const EXAMPLES: &str = "\
Examples:
  synod generate completions bash > /etc/bash_completion.d/synod
  synod generate completions fish > ~/.config/fish/completions/synod.fish
  synod generate man /usr/local/share/man/man1";

/// Write shell completions or man pages
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Print the completions for a shell
    #[command(after_help = EXAMPLES)]
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Write a man page for each command
    #[command(after_help = EXAMPLES)]
    Man {
        /// The output directory; created if missing
        dir: PathBuf,
    },
}

pub(crate) fn run(args: &Args, mut command: clap::Command) -> Result<(), ToolError> {
    match &args.action {
        Action::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut command, "synod", &mut script);
            say(String::from_utf8_lossy(&script));
            Ok(())
        }
        Action::Man { dir } => {
            std::fs::create_dir_all(dir).and_then(|()| clap_mangen::generate_to(command, dir)).map_err(at(dir))
        }
    }
}
