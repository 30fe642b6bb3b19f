//! A team's library. Each member compiles a copy. A result names the checkout that has computed it.

const CHECKOUT: &str = env!("CHECKOUT");

#[allhands::task(cache(namespace = "features", version = 1))]
pub fn promised(day: &str) -> String {
    let ticks = std::fs::read_to_string(format!("ticks/{day}")).unwrap();
    format!("{ticks}@{CHECKOUT}")
}

/// Writes a file that is stored as a blob.
#[allhands::task(cache(namespace = "features", version = 1))]
pub fn report() {
    std::fs::write("report", CHECKOUT.repeat(1 << 20)).unwrap();
}

#[allhands::task(cache(namespace = "features"))]
pub fn unversioned() -> String {
    CHECKOUT.into()
}

#[allhands::task(cache(namespace = "private", version = 1))]
pub fn private() -> String {
    CHECKOUT.into()
}
