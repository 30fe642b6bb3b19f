//! A program reaches workers from other workers, and from the leader where nothing else can be reached.

use std::net::UdpSocket;
use std::path::PathBuf;
use std::process::Command;

use allhands::prelude::*;

use crate::batch::connect;
use crate::support::{Again, Dev, eventually, kill_9};

/// Starts a process again, with another value of a flag. Returns its log too.
fn restart(dev: &Dev, name: &str, flag: [&str; 2]) -> (Again, PathBuf) {
    kill_9(dev.pid(name));
    eventually("it is gone", || dev.said().contains(&format!("{name} (pid ")).then_some(()));
    dev.start_again_as(name, |before| {
        let mut arguments: Vec<_> = before.get_args().collect();
        if let Some(at) = arguments.iter().position(|word| *word == flag[0]) {
            arguments.drain(at..at + 2);
        }
        let mut command = Command::new(before.get_program());
        command.args(arguments).args(flag);
        command
    })
}

fn cluster() -> Dev {
    Dev::start(&["--coordinators", "1", "--workers", "2", "--slots", "1"])
}

/// A socket that never answers, and its address.
fn silent() -> (UdpSocket, String) {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = socket.local_addr().unwrap().to_string();
    (socket, address)
}

/// Runs this program on two workers that are started with `flag`. Returns where each says that its chunks came from, sorted.
fn sources(dev: &Dev, flag: [&str; 2]) -> [String; 2] {
    let workers = ["worker-1", "worker-2"].map(|name| restart(dev, name, flag));
    let cluster = connect(dev);
    let parallel = Parallel::new().on(&cluster).batch_size(1);
    let mut sources = workers.each_ref().map(|(_, log)| {
        eventually("the worker has the program", || {
            assert_eq!(parallel.run([1, 2].map(delayed(|n: u8| n))).unwrap(), [1, 2]);
            let log = std::fs::read_to_string(log).unwrap();
            let line =
                log.lines().find(|line| line.contains("chunks of a program have arrived"))?;
            Some(line.split_once("from=")?.1.trim_matches('"').to_owned())
        })
    });
    sources.sort();
    sources
}

/// Their stores are far smaller than the program.
pub(crate) fn the_second_worker_gets_a_program_from_the_first() {
    let [first, second] = sources(&cluster(), ["--store-bytes", "2200KiB"]);
    assert!(first == "coordinator-1" && second.starts_with("worker-"), "{first}, {second}");
}

pub(crate) fn workers_that_cannot_reach_each_other_get_a_program_from_the_relay() {
    let (_socket, address) = silent();
    assert_eq!(sources(&cluster(), ["--data-address", &address]), ["coordinator-1"; 2]);
}

pub(crate) fn workers_that_reach_only_the_leader_get_a_program_over_their_links() {
    let (dev, (_socket, address)) = (cluster(), silent());
    // The relay announces its port with the coordinator's address, where the silent socket is.
    let elsewhere = address.replace("127.0.0.1", "127.0.0.2");
    let _coordinator = restart(&dev, "coordinator-1", ["--data-listen", &elsewhere]);
    assert_eq!(sources(&dev, ["--data-address", &address]), ["the leader"; 2]);
}
