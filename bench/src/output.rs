//! Lines for the terminal. `println!` would panic on a closed pipe, as after Ctrl-C on `synod-bench local | tee log`, and
//! that would change the exit status and skip the clean-up.

use std::fmt::Display;
use std::io::Write as _;

/// Prints a result on stdout.
pub fn print(text: impl Display) {
    let _ = write!(std::io::stdout(), "{text}");
}

/// Prints a line of a result on stdout.
pub fn print_line(text: impl Display) {
    let _ = writeln!(std::io::stdout(), "{text}");
}

/// Prints a line of progress on stderr.
pub fn progress(text: impl Display) {
    let _ = writeln!(std::io::stderr(), "{text}");
}

/// Prints an error on stderr.
pub fn error(text: impl Display) {
    progress(format_args!("synod-bench: {text}"));
}
