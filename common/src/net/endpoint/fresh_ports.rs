//! Dials from a new source port if the endpoint's usual port gets no response.
//!
//! A NAT picks the destination for a pair of ports at the first packet, and each further packet
//! keeps that mapping alive. A Kubernetes Service that was dialled before it had a pod would thus
//! never respond. Firewalls may admit only the usual port, so dials alternate between the usual
//! port and a fresh one.

use std::net::SocketAddr;
use std::sync::Arc;

use allhands_os::sync::{Mutex, MutexGuard};
use quinn::{Endpoint, EndpointConfig, TokioRuntime};

use super::udp_socket;
use crate::sorted::SortedSet;

/// The maximum number of fresh ports at a time. Each is an open file.
const FRESH_PORTS_MAX: usize = 32;

/// The maximum number of remembered addresses. Without a limit, the addresses of departed workers
/// would accumulate.
const TRACKED_ADDRESSES_MAX: usize = 1024;

#[derive(Debug)]
pub(super) struct FreshPorts {
    config: EndpointConfig,
    /// The endpoint's address with port 0, so that the kernel picks a free port.
    bind_address: SocketAddr,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The addresses whose next dial takes a fresh port.
    needing_fresh_port: SortedSet<SocketAddr>,
    open_ports: Vec<Endpoint>,
}

impl FreshPorts {
    pub(super) fn new(config: EndpointConfig, mut bind_address: SocketAddr) -> Self {
        bind_address.set_port(0);
        Self { config, bind_address, state: Mutex::default() }
    }

    /// Opens a fresh port if the next dial of `address` should use one.
    pub(super) fn open_if_needed(&self, address: SocketAddr) -> Option<Endpoint> {
        let mut state = self.lock_state();
        state.open_ports.retain(|port| port.open_connections() > 0);
        if !state.needing_fresh_port.contains(&address) || state.open_ports.len() >= FRESH_PORTS_MAX
        {
            return None;
        }
        let socket = udp_socket(self.bind_address, false).ok()?.into();
        let port = Endpoint::new(self.config.clone(), None, socket, Arc::new(TokioRuntime)).ok()?;
        state.open_ports.push(port.clone());
        Some(port)
    }

    /// Sets whether the next dial of `address` takes a fresh port.
    pub(super) fn set_needs_fresh_port(&self, address: SocketAddr, is_needed: bool) {
        let due = &mut self.lock_state().needing_fresh_port;
        if due.len() >= TRACKED_ADDRESSES_MAX {
            due.clear();
        }
        _ = if is_needed { due.insert(address) } else { due.remove(&address) };
    }

    pub(super) fn open_ports(&self) -> Vec<Endpoint> {
        self.lock_state().open_ports.clone()
    }

    fn lock_state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}
