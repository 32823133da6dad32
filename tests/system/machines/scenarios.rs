//! The scenarios, one file each.

mod asymmetric_partition;
mod crash_loop;
mod full_disk;
mod isolated_leader;
mod membership_change;
mod packet_loss;
mod partial_partition;
mod paused_leader;
mod quorum_lost;
mod region_partition;
mod zone_partition;

use std::path::Path;

#[derive(Debug)]
pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    /// Runs the scenario, saving logs and events in the given directory. Returns a summary, or
    /// panics on failure.
    pub(crate) run: fn(&Path) -> String,
}

/// All scenarios, the longest first.
pub(crate) const ALL: &[Scenario] = &[
    Scenario {
        name: "region_partition",
        run: region_partition::run,
    },
    Scenario {
        name: "crash_loop",
        run: crash_loop::run,
    },
    Scenario {
        name: "zone_partition",
        run: zone_partition::run,
    },
    Scenario {
        name: "full_disk",
        run: full_disk::run,
    },
    Scenario {
        name: "membership_change",
        run: membership_change::run,
    },
    Scenario {
        name: "partial_partition",
        run: partial_partition::run,
    },
    Scenario {
        name: "quorum_lost",
        run: quorum_lost::run,
    },
    Scenario {
        name: "packet_loss",
        run: packet_loss::run,
    },
    Scenario {
        name: "paused_leader",
        run: paused_leader::run,
    },
    Scenario {
        name: "asymmetric_partition",
        run: asymmetric_partition::run,
    },
    Scenario {
        name: "isolated_leader",
        run: isolated_leader::run,
    },
];
