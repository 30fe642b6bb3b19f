//! Dials from a fresh port if the usual one gets no response.
//!
//! A NAT picks the destination for a pair of ports at the first packet, and each further packet
//! keeps that mapping alive. A Kubernetes Service that was dialled before it had a pod would thus
//! never respond. Firewalls may admit only the usual port, so dials alternate between the usual
//! port and a fresh one.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quinn::{Endpoint, EndpointConfig, TokioRuntime};

use super::udp_socket;

/// The maximum number of fresh ports at a time. Each is an open file.
const PORTS_MAX: usize = 32;

/// The maximum number of remembered addresses. Without it, the addresses of departed workers would
/// accumulate.
const ADDRESSES_MAX: usize = 1024;

#[derive(Debug)]
pub(super) struct FreshPorts {
    config: EndpointConfig,
    /// The endpoint's address, with any port.
    local: SocketAddr,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The addresses whose next dial takes a fresh port.
    due: BTreeSet<SocketAddr>,
    open: Vec<Endpoint>,
}

impl FreshPorts {
    pub(super) fn new(config: EndpointConfig, mut local: SocketAddr) -> Self {
        local.set_port(0);
        Self { config, local, state: Mutex::default() }
    }

    /// Opens a fresh port, if the next dial of `address` is due to use one.
    pub(super) fn for_dial(&self, address: SocketAddr) -> Option<Endpoint> {
        let mut state = self.state();
        state.open.retain(|port| port.open_connections() > 0);
        if !state.due.contains(&address) || state.open.len() >= PORTS_MAX {
            return None;
        }
        let socket = udp_socket(self.local, false).ok()?.into();
        let port = Endpoint::new(self.config.clone(), None, socket, Arc::new(TokioRuntime)).ok()?;
        state.open.push(port.clone());
        Some(port)
    }

    /// Sets whether the next dial of `address` takes a fresh port.
    pub(super) fn set_due(&self, address: SocketAddr, is_due: bool) {
        let due = &mut self.state().due;
        if due.len() >= ADDRESSES_MAX {
            due.clear();
        }
        _ = if is_due { due.insert(address) } else { due.remove(&address) };
    }

    pub(super) fn open_ports(&self) -> Vec<Endpoint> {
        self.state().open.clone()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
