use std::sync::mpsc::Sender;

use allhands::prelude::*;

fn sends(sender: Sender<u8>) {
    _ = (0..9).into_dist_iter().for_each_with(sender, |sender, n| sender.send(n).unwrap());
}

fn reverses() {
    _ = (0..9u8).into_dist_iter().rev().map(|n| n.pow(2)).collect::<Vec<_>>();
}

fn main() {}
