//! Counts the instructions of code without I/O. Other work on the machine does not change the
//! counts.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::io::{self, Write as _};
use std::path::Path;
use std::process::Command;

use clap::Args;
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};
use crate::release_binary;
use crate::report::grouped;

pub(crate) const EXAMPLES: &str = "\
The code is in bench/instructions. It runs under valgrind (Debian: apt-get install valgrind). Counts hold for one
compiler, one C library and one kind of processor.

Examples:
  cargo run --release -p trimtab-bench -- instructions
  cargo run --release -p trimtab-bench -- instructions --record";

const RECORD: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/instructions.json");
/// Pattern for the function `counted` in `bench/instructions/src/counted.rs`. callgrind counts the
/// instructions in this function. [`DUMP_AFTER`] matches the same function. The patterns differ,
/// because callgrind accepts only one action for each pattern.
const COLLECT_IN: &str = "*instructions::counted::counted*";
const DUMP_AFTER: &str = "*trimtab_instructions::counted::counted*";

#[derive(Debug, Args)]
pub(crate) struct InstructionsArgs {
    /// Record the counts in bench/instructions.json
    #[arg(long)]
    record: bool,
}

/// Instruction counts, with the tools and the processor that produced them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Record {
    made_with: BTreeMap<String, String>,
    /// Instructions of one run of a code path, by the name of the path.
    instructions: BTreeMap<String, u64>,
}

pub(crate) fn run(args: &InstructionsArgs) -> Result<()> {
    let binary = release_binary::find("trimtab-instructions")?;
    let now = Record {
        made_with: environment(),
        instructions: count(&binary)?,
    };
    let recorded = fs::read(RECORD).map_err(Error::io(format!("reading {RECORD}")))?;
    let recorded: Record = serde_json::from_slice(&recorded).map_err(Error::other(RECORD))?;
    let written = writeln!(io::stdout(), "{}", table(&recorded, &now));
    written.map_err(Error::io("printing the counts"))?;
    if args.record {
        let text = serde_json::to_string_pretty(&now).map_err(Error::other(RECORD))? + "\n";
        fs::write(RECORD, text).map_err(Error::io(format!("writing {RECORD}")))?;
    }
    Ok(())
}

fn environment() -> BTreeMap<String, String> {
    let version = |program: &str| {
        let output = Command::new(program).arg("--version").output();
        let output = output.map(|output| output.stdout).unwrap_or_default();
        let text = String::from_utf8_lossy(&output).into_owned();
        text.lines().next().unwrap_or_default().to_owned()
    };
    let cpuinfo = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpuinfo.lines().find(|line| line.starts_with("model name"));
    let model = model.and_then(|line| line.split_once(": "));
    let pairs = [
        ("rustc", version("rustc")),
        ("libc", version("ldd")),
        ("valgrind", version("valgrind")),
        ("processor", model.map_or("", |(_, model)| model).to_owned()),
    ];
    let pairs = pairs.into_iter();
    pairs
        .map(|(name, value)| (name.to_owned(), value))
        .collect()
}

/// Runs the program once under callgrind. callgrind writes a dump for each code path.
fn count(binary: &Path) -> Result<BTreeMap<String, u64>> {
    let directory = tempfile::tempdir().map_err(Error::io("creating a directory"))?;
    let dump = directory.path().join("dump");
    let output = Command::new("valgrind")
        .args(["--tool=callgrind", "--collect-atstart=no"])
        .arg(format!("--toggle-collect={COLLECT_IN}"))
        .arg(format!("--dump-after={DUMP_AFTER}"))
        .arg(format!("--callgrind-out-file={}", dump.display()))
        .arg(binary)
        .output();
    let output = output.map_err(Error::io("running valgrind"))?;
    if !output.status.success() {
        let errors = String::from_utf8_lossy(&output.stderr);
        let message = format!("valgrind ended with {}: {}", output.status, errors.trim());
        return Err(Error::Other(message));
    }
    let lines = String::from_utf8_lossy(&output.stdout).into_owned();
    let count = |line: &str| {
        let counted = per_run(line, |dump_number| {
            fs::read_to_string(dump.with_extension(dump_number)).ok()
        });
        counted.ok_or_else(|| Error::Other(format!("callgrind did not count {line:?}")))
    };
    lines.lines().map(count).collect()
}

/// Returns the name of a code path, and the instructions of one run. `line` is a line that the
/// program printed. It has the number of the dump, the number of runs, and the name.
fn per_run(line: &str, dump: impl FnOnce(&str) -> Option<String>) -> Option<(String, u64)> {
    let [number, runs, name] = line.split('\t').collect::<Vec<_>>().try_into().ok()?;
    let dump = dump(number)?;
    let total = dump.lines().find_map(|line| line.strip_prefix("totals:"))?;
    let total: u64 = total.split_whitespace().next()?.parse().ok()?;
    let instructions = total.checked_div(runs.parse().ok()?)?;
    (instructions > 0).then(|| (name.to_owned(), instructions))
}

fn table(recorded: &Record, now: &Record) -> String {
    let mut text = String::new();
    for (name, value) in &now.made_with {
        let before = recorded.made_with.get(name).map_or("", String::as_str);
        if before != value {
            text += &format!("The record was made with {before:?}, this with {value:?}.\n");
        }
    }
    text += "\n| instructions of | recorded | now | change |\n|---|---:|---:|---:|\n";
    let (recorded, now) = (&recorded.instructions, &now.instructions);
    let names: BTreeSet<&String> = recorded.keys().chain(now.keys()).collect();
    for name in names {
        let (before, after) = (recorded.get(name), now.get(name));
        let change = match (before, after) {
            (None, _) => "new".to_owned(),
            (_, None) => "gone".to_owned(),
            (Some(&before), Some(&after)) => match (after as f64 / before as f64 - 1.0) * 100.0 {
                percent if percent.abs() < 0.05 => String::new(),
                percent => format!("{percent:+.1} %"),
            },
        };
        let [before, after] = [before, after].map(|count| count.copied().map(grouped));
        let (before, after) = (before.unwrap_or_default(), after.unwrap_or_default());
        // Writing to a string does not fail.
        let _written = writeln!(text, "| {name} | {before} | {after} | {change} |");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instructions_of_a_dump_are_divided_by_the_runs() {
        let dump = "events: Ir\nsummary: 4000\n\nfn=(1) counted\n1 4000\n\ntotals: 4000\n";
        let counted = |line| per_run(line, |number| (number == "3").then(|| dump.to_owned()));
        let expected = Some(("apply a shift".to_owned(), 100));
        assert_eq!(counted("3\t40\tapply a shift"), expected);
        assert_eq!(counted("4\t40\tapply a shift"), None);
        assert_eq!(counted("no number"), None);
    }

    #[test]
    fn the_table_has_changed_new_and_removed_counts() {
        let record = |counts: &[(&str, u64)]| Record {
            made_with: BTreeMap::new(),
            instructions: counts
                .iter()
                .map(|&(name, count)| (name.to_owned(), count))
                .collect(),
        };
        let before = record(&[("gone", 5), ("moved", 1_000), ("same", 1_234_567)]);
        let now = record(&[("came", 7), ("moved", 1_100), ("same", 1_234_568)]);
        let table = table(&before, &now);
        let rows: Vec<&str> = table.lines().skip(3).collect();
        assert_eq!(
            rows,
            [
                "| came |  | 7 | new |",
                "| gone | 5 |  | gone |",
                "| moved | 1,000 | 1,100 | +10.0 % |",
                "| same | 1,234,567 | 1,234,568 |  |",
            ]
        );
    }
}
