//! The command `allhands` again, since cargo builds a program only for the tests of its own
//! package.

fn main() -> std::process::ExitCode {
    allhands_cli::main_with(std::env::args_os())
}
