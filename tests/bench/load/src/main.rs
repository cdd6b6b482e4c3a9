//! The `d3b-bench` entry point.

fn main() -> std::process::ExitCode {
    d3b_bench::command::main()
}
