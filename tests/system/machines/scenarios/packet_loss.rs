//! Injects 20% packet loss on replicas and instances, plus latency if the kernel supports netem.

use std::path::Path;
use std::time::Duration;

use crate::fixture::{Fixture, Settings, ZONES};
use crate::network::{self, LossTool};
use crate::replicas::host;

const LOST_PERCENT: u32 = 20;
const DELAY_MS: u32 = 10;

pub(super) fn run(directory: &Path) -> String {
    let loss_tool = network::loss_tool().expect("tc netem or iptables, to lose packets");
    let settings = Settings {
        // Allow for TCP's retransmission backoff delaying keepalives.
        ttl: Duration::from_secs(12),
        ..Settings::default()
    };
    let fixture = Fixture::new(directory, settings);
    let replicas = fixture.replicas.ids().into_iter().map(host);
    let hosts: Vec<String> = replicas.chain(ZONES.map(str::to_owned)).collect();
    for host in &hosts {
        fixture
            .network
            .degrade(host, loss_tool, LOST_PERCENT, DELAY_MS);
    }
    fixture.run_for(Duration::from_secs(8));
    fixture.wait_for_change();
    for host in &hosts {
        fixture.network.clear(host, loss_tool, LOST_PERCENT);
    }
    let counts = fixture.finish();
    let how = match loss_tool {
        LossTool::Netem => format!("{LOST_PERCENT}% loss, {DELAY_MS} ms delay (netem)"),
        LossTool::Statistic => {
            format!("{LOST_PERCENT}% loss, no delay (iptables; netem is unavailable)")
        }
    };
    format!("{how}; {counts}")
}
