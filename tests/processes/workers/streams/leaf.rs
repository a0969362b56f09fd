//! A hub with JetStream, and a leaf node through which a ring reaches it.

use std::path::PathBuf;

use nats_ring::ConnectOptions;
use tempfile::TempDir;

use crate::common::nats_server::{NatsServer, ServerOptions};
use crate::common::ports::free_ports;

pub struct HubAndLeaf {
    pub hub: NatsServer,
    leaf: NatsServer,
    _store: TempDir,
}

impl HubAndLeaf {
    /// `link` has further settings of the leaf's remote.
    pub fn start(hub_program: Option<PathBuf>, link: &str) -> Self {
        let store = tempfile::tempdir().unwrap();
        let port = free_ports(1)[0];
        let start =
            |extra, program| NatsServer::start_with(ServerOptions { jetstream: false, extra, program, log: None });

        let jetstream = format!("jetstream {{ store_dir: {:?}, domain: hub }}", store.path());
        let hub = start(format!("{jetstream}\nleafnodes {{ listen: \"127.0.0.1:{port}\" }}"), hub_program);

        let remote = format!("url: \"nats://127.0.0.1:{port}\"\n{link}");
        let leaf = start(format!("server_name: leaf\nleafnodes {{ remotes: [{{ {remote} }}] }}"), None);

        Self { hub, leaf, _store: store }
    }

    pub fn through_leaf(&self) -> ConnectOptions {
        ConnectOptions::new([format!("{}?domain=hub", self.leaf.url())])
    }
}
