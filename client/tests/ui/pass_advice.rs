//! Follows the advice of error messages and attributes word for word, to show that it works.

use allhands::iter::{ByValue, DistSlice, Indexed, IntoDistIterator};
use allhands::prelude::*;
use allhands::{Failure, OpaqueError};
use anyhow::Context as _;
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Model {
    weight: f64,
}

impl Model {
    fn score(&self) -> f64 {
        self.weight * 2.0
    }

    fn into_weight(self) -> f64 {
        self.weight
    }
}

#[allhands::task]
fn words(text: &str) -> usize {
    text.split(' ').count()
}

fn plain_words(text: &str) -> usize {
    words(text)
}

fn inner(n: u64) -> anyhow::Result<u64> {
    anyhow::bail!("no {n}")
}

fn outer(n: u64) -> anyhow::Result<u64> {
    inner(n).context("reading the page")
}

fn passes_on(n: u64) -> anyhow::Result<u64> {
    Ok(allhands::call(outer, (n,)).submit()?.result()??)
}

/// Checks at compile time that `?` can convert each error of this crate into `anyhow::Error`.
const _: fn() = || {
    fn converts<E: Into<anyhow::Error>>() {}
    converts::<Failure>();
    converts::<allhands::Error>();
    converts::<allhands::RunError>();
    converts::<allhands::TaskError>();
    converts::<allhands::TryError<Failure>>();
    converts::<allhands::ArgumentError>();
    converts::<allhands::DecodeError>();
    converts::<allhands::EncodeError>();
    converts::<allhands::NotInExecutable>();
    converts::<allhands::UnknownFunction>();
};

#[allhands::task]
fn sum(numbers: &Shared<[f64]>) -> f64 {
    numbers.iter().sum()
}

fn converted(text: String) -> Result<u64, Failure> {
    Ok(text.parse()?)
}

#[derive(Debug)]
struct DeviceError;

impl std::fmt::Display for DeviceError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the device is off")
    }
}

impl std::error::Error for DeviceError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&std::fmt::Error)
    }
}

impl OpaqueError for DeviceError {
    fn into_failure(self) -> allhands::Failure {
        self.into()
    }
}

fn device(_: u64) -> Result<u64, DeviceError> {
    Err(DeviceError)
}

unsafe fn unchecked(n: u64) -> u64 {
    n + 1
}

extern "C" fn foreign(n: u64) -> u64 {
    n + 2
}

/// The bounds that word the compiler's errors must not keep it from inferring types.
#[allow(dead_code)]
fn infers<T: allhands::Arg, Z>(any: &(impl DistSlice<T> + ?Sized), zipped: [Z; 2], text: &str)
where
    Z: IntoDistIterator<Chain: Indexed<Item = ByValue<u8>>>,
{
    _ = any.dist_iter().count();
    let [left, right] = zipped;
    _ = left.into_dist_iter().zip(right).map(|(a, b)| a + b).sum::<u8>();
    _ = text.lines().map(|line| line.parse().unwrap()).dist_bridge().map(u64::isqrt).count();
    let mut values = vec![Default::default(); 3];
    _ = values.dist_iter_mut().for_each(|value| *value = 1.0);
    let _: Vec<f64> = values;
}

#[allhands::main]
fn main() -> allhands::Result<()> {
    let parallel = Parallel::new();
    let model = || Model { weight: 1.0 };
    assert_eq!(parallel.run([delayed(|model: Model| model.score())(model())])?, [2.0]);
    assert_eq!(parallel.run([delayed(Model::into_weight)(model())])?, [1.0]);
    assert_eq!(parallel.run(["a b"].into_iter().map(words::delayed))?, [2]);
    assert_eq!(parallel.run([delayed(|text: String| plain_words(&text))("a b".into())])?, [2]);

    let error = parallel.try_run([delayed(outer)(1)]).unwrap_err().to_string();
    assert!(error.contains("reading the page") && error.contains("no 1"), "{error}");
    let error = parallel.try_run([delayed(converted)("x".into())]).unwrap_err().to_string();
    assert!(error.contains("invalid digit"), "{error}");
    let error = parallel.try_run([delayed(device)(1)]).unwrap_err().to_string();
    assert!(error.contains("the device is off") && error.contains("formatting"), "{error}");
    let error = anyhow::Error::from_boxed(DeviceError.into_failure().into());
    assert_eq!(error.chain().count(), 2);
    let error = parallel.try_run([delayed(passes_on)(1)]).unwrap_err().into_error().unwrap();
    assert_eq!(format!("{error:#}"), "reading the page: no 1");

    assert_eq!(parallel.run([allhands::call(converted, ("7",))])?, [Ok(7)]);
    assert_eq!(parallel.run([delayed(|n: u64| unsafe { unchecked(n) })(1)])?, [2]);
    assert_eq!(parallel.run([delayed(|n: u64| foreign(n))(1)])?, [3]);

    let numbers = allhands::put(&[1.0, 2.0])?;
    assert_eq!(parallel.run([sum::delayed(&numbers)])?, [3.0]);

    let rows = std::sync::Mutex::new(vec![4, 5]);
    let guard = rows.lock().unwrap();
    assert_eq!(
        (0..2).into_dist_iter().map(capture!([rows = *guard] | n | rows[n])).sum::<i32>()?,
        9
    );

    let words = borrowed("a bc".split(' ')).delayed(|word| String::from(word));
    assert_eq!(parallel.run(words)?, ["a", "bc"]);
    Ok(())
}
