//! Fails the build with one clear message on anything but 64-bit Linux, instead of hundreds of
//! compiler errors.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let target = |key| std::env::var(format!("CARGO_CFG_TARGET_{key}")).unwrap_or_default();
    if target("OS") != "linux" || target("POINTER_WIDTH") != "64" {
        println!(
            "cargo::error=the command and the Python package of allhands run only on 64-bit Linux: on \
             macOS or Windows, work in its dev container (.devcontainer), or in WSL 2"
        );
    }
}
