//! Uses each source, adapter and last method of the loops of 5c5fe87c.

use std::collections::{BTreeMap, BTreeSet};

use allhands::iter::Closure;
use allhands::prelude::*;
use allhands::{CapturesNothing, Failure, PerProcess};

const TEXT: &str = "all hands\non deck";

fn multiples_of(factor: u64) -> Box<dyn Fn(u64) -> bool + Send + Sync> {
    Box::new(move |n| n % factor == 0)
}

fn total(f: impl Fn(u64) -> u64 + Closure) -> allhands::Result<u64> {
    (0..4_u64).into_dist_iter().map(f).sum()
}

fn count_above(f: impl Fn(u64) -> u64 + CapturesNothing, limit: u64) -> allhands::Result<usize> {
    (0..10_u64).into_dist_iter().filter(capture!([limit] |n| f(*n) > limit)).count()
}

#[allhands::main]
fn main() -> Result<(), Failure> {
    let numbers = vec![3_u64, 1, 4, 1, 5];
    let table = BTreeMap::from([("all".to_owned(), 1_u64), ("deck".to_owned(), 10)]);
    let factor = 3_u64;

    println!("range {:?}", (1..=4_u64).into_dist_iter().map(capture!([factor] |n| n * factor)).collect::<Vec<_>>()?);
    println!("vector {:?}", numbers.clone().into_dist_iter().collect::<BTreeSet<_>>()?);
    println!("array {:?}", [vec![1, 2], vec![3]].into_dist_iter().flatten().collect::<Vec<u8>>()?);
    println!("slice {:?}", numbers.dist_iter().copied().enumerate().collect::<Vec<_>>()?);
    println!("chunks {:?}", numbers.dist_chunks(2).map(|chunk| chunk.len()).collect::<Vec<_>>()?);
    println!("lines {:?}", TEXT.dist_lines().flat_map(|line| line.split(' ').map(String::from).collect::<Vec<_>>()).collect::<Vec<_>>()?);
    println!("words {}", TEXT.dist_split_whitespace().filter_map(capture!([table] |word| table.get(word).copied())).sum::<u64>()?);
    println!("bridge {:?}", (0..3_u8).rev().dist_bridge().collect::<Vec<_>>()?);
    println!("borrowed {:?}", borrowed(numbers.windows(2)).dist_bridge().map(|pair| pair[0] + pair[1]).collect::<Vec<_>>()?);
    println!("zip {:?}", numbers.dist_iter().cloned().zip(10..13_u8).collect::<(Vec<_>, Vec<_>)>()?);
    let shared = allhands::put(&numbers)?;
    println!("shared {}", shared.dist_iter().map(capture!([shared] |n| n * shared[0])).sum::<u64>()?);

    let mut changed = numbers.clone();
    changed.dist_iter_mut().for_each(capture!([step = numbers[2]] |n| *n += step))?;
    changed.dist_chunks_mut(2).for_each(|chunk| chunk.reverse())?;
    println!("mutable {changed:?}");

    let all = || numbers.dist_iter().copied();
    println!("map_init {:?}", all().map_init(|| 100, |base, n| *base + n).with_max_len(1).collect::<Vec<_>>()?);
    println!("fold {}", all().with_min_len(2).fold(|| 0, |sum, n| sum + n).reduce(|| 0, |a, b| a + b)?);
    println!("reduce_with {:?}", all().map(|n| n.to_string()).reduce_with(|a, b| a + &b)?);
    println!("product {}", all().product::<u64>()?);
    println!("min {:?} {:?} {:?}", all().min()?, all().min_by(|a, b| b.cmp(a))?, all().min_by_key(|n| n % 4)?);
    println!("max {:?} {:?} {:?}", all().max()?, all().max_by(|a, b| b.cmp(a))?, all().max_by_key(|n| n % 4)?);
    println!("any, all {} {}", all().any(|n| n == 4)?, all().all(|n| n > 1)?);
    println!("find {:?} {:?}", all().find_any(|n| *n > 4)?, all().find_first(|n| *n > 3)?);
    println!("find_map {:?} {:?}", all().find_map_any(|n| n.checked_sub(5))?, all().find_map_first(|n| n.checked_sub(2))?);
    println!("try_collect {:?}", all().map(|n| u8::try_from(n * 50).map_err(|_| n)).try_collect()?);
    println!("try_for_each {:?}", all().try_for_each(|n| if n == 4 { Err(n) } else { Ok(()) })?);

    let test = PerProcess::new(3, multiples_of);
    println!("PerProcess {}", (0..10_u64).into_dist_iter().filter(capture!([test] |n| (**test)(*n))).count()?);
    println!("parameters {} {}", total(capture!([factor] |n| n + factor))?, count_above(|n| n * n, 50)?);
    Ok(())
}
