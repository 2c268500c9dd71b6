//! The addresses of a cluster's nodes, for commands that try one after the other.

use crate::ClientArgs;
use crate::client::{Client, check};
use anyhow::Context as _;
use std::ops::ControlFlow;

/// The known nodes, of which one gets the next request.
#[derive(Clone, Debug)]
pub struct Failover {
    /// The client of the current node. It owns the connection pool.
    pub client: Client,
    addresses: Vec<String>,
    /// How many addresses at the start of `addresses` were given by the user.
    named: usize,
    current: usize,
}

impl Failover {
    /// Parses the comma-separated addresses of `--http-addr`, and starts with the first.
    pub fn new(args: &ClientArgs) -> anyhow::Result<Failover> {
        let given = || args.http_addr.split(',').map(str::trim).filter(|address| !address.is_empty());
        let first = given().next().context("no address is given")?;
        let client = Client::with(&ClientArgs { http_addr: first.to_owned(), ..args.clone() })?;
        given().try_for_each(check)?;
        let addresses: Vec<_> = given().map(|address| client.at(address).address().to_owned()).collect();
        Ok(Failover { client, named: addresses.len(), addresses, current: 0 })
    }

    /// Tries each node once, beginning with the current one, until `attempt` breaks. That node stays the current one.
    /// Otherwise returns the last failure.
    pub fn try_each<B, C>(
        &mut self,
        mut attempt: impl FnMut(&Client) -> ControlFlow<B, C>,
    ) -> ControlFlow<B, C> {
        let mut remaining = self.addresses.len();
        loop {
            let failure = attempt(&self.client)?;
            self.next_node();
            remaining -= 1;
            if remaining == 0 {
                return ControlFlow::Continue(failure);
            }
        }
    }

    /// Runs `request` on the first node where it succeeds.
    pub fn on_any<T, E>(&mut self, mut request: impl FnMut(&Client) -> Result<T, E>) -> Result<T, E> {
        match self.try_each(|client| request(client).map_or_else(ControlFlow::Continue, ControlFlow::Break)) {
            ControlFlow::Break(done) => Ok(done),
            ControlFlow::Continue(error) => Err(error),
        }
    }

    /// Makes the next node the current one; after the last, the first.
    pub fn next_node(&mut self) {
        self.current = (self.current + 1) % self.addresses.len();
        self.client = self.client.at(&self.addresses[self.current]);
    }

    /// Replaces the discovered addresses with the members that the current node lists, unless that request fails.
    pub fn discover(&mut self) {
        let Some(members) = self.client.members() else { return };
        let current = self.client.address().to_owned();
        self.addresses.truncate(self.named);
        for address in members.into_iter().chain([current.clone()]) {
            if !self.addresses.contains(&address) {
                self.addresses.push(address);
            }
        }
        self.current = self.addresses.iter().position(|address| *address == current).unwrap_or(0);
    }
}
