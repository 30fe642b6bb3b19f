//! A team's library. Each member compiles a copy. A result names the checkout that has computed it.

const CHECKOUT: &str = env!("CHECKOUT");

/// Reads a file, and writes a large one.
#[allhands::task(cache(namespace = "features", version = 1))]
pub fn promised(day: &str) -> String {
    let ticks = std::fs::read_to_string(format!("ticks/{day}")).unwrap();
    std::fs::create_dir_all("out").unwrap();
    std::fs::write(format!("out/{day}"), ticks.repeat(1 << 20)).unwrap();
    format!("{ticks}@{CHECKOUT}")
}

#[allhands::task(cache(namespace = "features"))]
pub fn unversioned() -> String {
    CHECKOUT.into()
}

#[allhands::task(cache(namespace = "private", version = 1))]
pub fn private() -> String {
    CHECKOUT.into()
}
