//! Generic code around loops and calls, as release 0.1.4 has accepted it.

use std::iter::Sum;

use allhands::iter::{ByValue, Chain, DistBridge, DistIter, DistSlice, IntoDistIterator};
use allhands::prelude::*;
use allhands::{Arg, Borrowed, Result, call};
use serde::Serialize;
use serde::de::DeserializeOwned;

fn of_slice<T: Arg + Clone>(items: &mut [T]) -> Result<usize> {
    let copies: Vec<T> = items.dist_iter().map(|item| item.clone()).collect()?;
    items.dist_iter_mut().for_each(|_| {})?;
    items.dist_chunks_mut(2).for_each(|_| {})?;
    Ok(copies.len() + (&*items).into_dist_iter().count()? + items.dist_chunks(2).count()?)
}

fn of_vector<T: Serialize + DeserializeOwned + Sum + Send + 'static>(items: Vec<T>) -> Result<T> {
    items.into_dist_iter().sum()
}

fn of_iterator<I: Iterator<Item = T>, T: Arg>(items: I) -> Result<Vec<T>> {
    items.dist_bridge().collect()
}

fn of_bound<I: IntoIterator<Item: Arg>>(items: I) -> Result<usize> {
    items.into_iter().map(|item| (item, 1_u8)).dist_bridge().count()
}

fn of_source<S: IntoDistIterator<Chain: Chain<Item = ByValue<u32>>>>(source: S) -> Result<u32> {
    source.into_dist_iter().sum()
}

fn of_references<'a, T: Arg>(items: impl Iterator<Item = &'a T>) -> Result<usize> {
    borrowed(items).dist_bridge().count()
}

fn doubled<T: Arg>(items: Vec<T>) -> DistIter<impl Chain<Item = ByValue<u32>>> {
    items.into_dist_iter().map(|_| 2)
}

fn captured<T: Arg + Clone>(value: T) -> Result<Vec<T>> {
    (0..2_u32).into_dist_iter().map(capture!([value] |_| value.clone())).collect()
}

fn zipped<A: Arg, B: Arg>(a: &[A], b: Vec<B>) -> Result<usize> {
    a.dist_iter().zip(b).count()
}

fn same<T>(value: T) -> T {
    value
}

fn called<T: Arg + Clone + Send>(value: T) -> Result<Vec<T>> {
    Ok(Parallel::new().run([call(same::<T>, (value.clone(),)), delayed(same::<T>)(value)])?)
}

#[allhands::main]
fn main() -> Result<()> {
    let mut numbers = vec![1_u32, 2, 3];
    assert_eq!(of_slice(&mut numbers)?, 8);
    assert_eq!(of_vector(numbers.clone())? + of_source(numbers.clone())?, 12);
    assert_eq!(of_iterator(numbers.iter().copied())?, numbers);
    assert_eq!(of_bound(numbers.clone())? + of_references(numbers.iter())?, 6);
    assert_eq!(doubled(numbers.clone()).sum::<u32>()?, 6);
    assert_eq!([captured(7_u8)?, called(7_u8)?], [[7, 7]; 2]);
    assert_eq!(zipped(&numbers, numbers.clone())?, 3);
    let lent: Borrowed<_> = borrowed::<&Vec<u32>>(&numbers);
    assert_eq!(DistBridge::dist_bridge(lent).count()?, 3);
    assert_eq!(DistBridge::dist_bridge(0..3_u8).count()?, 3);
    assert_eq!(DistSlice::dist_iter(&numbers[..]).count()?, 3);
    Ok(())
}
