//! Replicas and instances lose a fifth of their packets. If the kernel supports netem, the other
//! packets are delayed.

use std::path::Path;
use std::time::Duration;

use crate::network::{self, Weather};
use crate::replicas::host;
use crate::stage::{Setting, Stage, ZONES};

const LOST_PERCENT: u32 = 20;
const DELAY_MS: u32 = 10;

pub(super) fn play(directory: &Path) -> String {
    let weather = network::weather().expect("tc netem or iptables, to lose packets");
    let setting = Setting {
        // After packet loss, TCP retransmits keepalives with growing delays.
        ttl: Duration::from_secs(12),
        ..Setting::default()
    };
    let stage = Stage::new(directory, setting);
    let replicas = stage.replicas.ids().into_iter().map(host);
    let hosts: Vec<String> = replicas.chain(ZONES.map(str::to_owned)).collect();
    for host in &hosts {
        stage.network.spoil(host, weather, LOST_PERCENT, DELAY_MS);
    }
    stage.let_run(Duration::from_secs(8));
    stage.changes_go_on();
    for host in &hosts {
        stage.network.clear(host, weather, LOST_PERCENT);
    }
    let counts = stage.finish();
    let how = match weather {
        Weather::Netem => format!("{LOST_PERCENT} % lost, {DELAY_MS} ms late (netem)"),
        Weather::Statistic => {
            format!("{LOST_PERCENT} % lost (iptables; no netem here, so none was late)")
        }
    };
    format!("{how}; {counts}")
}
