//! Prints the demo's narration to stderr, with a live traffic display below it on a terminal.

use std::collections::VecDeque;
use std::io::{self, IsTerminal, Write};
use std::sync::Arc;
use std::time::Duration;

use anstyle::{AnsiColor, Style};
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, interval};

use super::requests::{Requests, SharedRequests};
use crate::output::format::format_count;
use crate::output::live::LiveRegion;
use crate::output::table::{BAD, DIM, GOOD, wrapped};

const DRAW_INTERVAL: Duration = Duration::from_millis(200);

/// Number of frames over which rates are computed, adding up to one second.
const WINDOW_FRAMES: usize = 5;

/// Width of a 100% bar, chosen so that a line fits in 80 columns.
const BAR_WIDTH: usize = 20;

const HEADLINE: Style = AnsiColor::Cyan.on_default().bold();

/// The demo's display, which refreshes until dropped.
#[derive(Debug)]
pub(super) struct Screen {
    shared: Arc<Mutex<Shared>>,
    draw_task: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct Shared {
    requests: SharedRequests,
    /// Timestamped request totals from the most recent frames, oldest first.
    recent_totals: VecDeque<(Instant, Requests)>,
    live: LiveRegion,
    started_at: Instant,
}

impl Screen {
    pub(super) fn open(requests: SharedRequests) -> Self {
        let shared = Arc::new(Mutex::new(Shared {
            requests,
            recent_totals: VecDeque::new(),
            live: LiveRegion::default(),
            started_at: Instant::now(),
        }));

        let drawn = Arc::clone(&shared);
        let draw_task = io::stderr().is_terminal().then(|| {
            tokio::spawn(async move {
                let mut ticks = interval(DRAW_INTERVAL);
                loop {
                    ticks.tick().await;
                    drawn.lock().draw();
                }
            })
        });
        Self { shared, draw_task }
    }

    /// Prints the headline of the next step.
    pub(super) fn headline(&self, text: &str) {
        self.shared.lock().print(text, HEADLINE);
    }

    pub(super) fn log(&self, text: &str) {
        // Wrapping only breaks at spaces, so URLs stay on one line.
        let lines = anstream::adapter::strip_str(&wrapped(" ", Style::new(), text)).to_string();
        for line in lines.lines() {
            self.shared.lock().print(line, Style::new());
        }
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        if let Some(draw_task) = self.draw_task.take() {
            draw_task.abort();
        }
        self.shared.lock().erase();
    }
}

// Write errors are ignored so that the demo keeps running if stderr is closed.
impl Shared {
    fn print(&mut self, text: &str, style: Style) {
        self.erase();
        let seconds = self.started_at.elapsed().as_secs_f64();
        let mut stderr = anstream::stderr().lock();
        let _ = writeln!(
            stderr,
            "{DIM}{seconds:>5.1} s{DIM:#}  {style}{text}{style:#}"
        );
    }

    fn erase(&mut self) {
        let _ = self.live.erase(io::stderr().lock());
    }

    fn draw(&mut self) {
        let current = self.requests.snapshot();
        self.recent_totals.push_back((Instant::now(), current));
        if self.recent_totals.len() > WINDOW_FRAMES + 1 {
            self.recent_totals.pop_front();
        }

        let Some((oldest_time, before)) = self.recent_totals.front() else {
            return;
        };
        let Some((newest_time, after)) = self.recent_totals.back() else {
            return;
        };
        // The first frame has only one sample, so avoid dividing by zero.
        let seconds = newest_time
            .duration_since(*oldest_time)
            .as_secs_f64()
            .max(0.001);
        let lines = format!("\n{}", live_lines(before, after, seconds));
        self.erase();
        let _ = self.live.draw(&lines, anstream::stderr().lock());
    }
}

/// Formats one line per release, showing its traffic share, request rate, mean latency and errors.
fn live_lines(before: &Requests, after: &Requests, seconds: f64) -> String {
    let total = (after.total() - before.total()).max(1) as f64;
    let failed = |errors: u64| match errors {
        0 => String::new(),
        errors => format!("{BAD}{} failed{BAD:#}", format_count(errors)),
    };

    let line = |(release, current): (&String, &super::requests::ReleaseStats)| {
        let previous = before.served_by(release);
        let requests = current.requests - previous.requests;
        let errors = current.errors - previous.errors;

        let share = requests as f64 / total;
        let bar = "█".repeat((share * BAR_WIDTH as f64).round() as usize);
        let style = if errors == 0 { GOOD } else { BAD };
        let latency = (current.seconds - previous.seconds) * 1_000.0 / requests.max(1) as f64;
        format!(
            "{release:<4} {style}{bar:<BAR_WIDTH$}{style:#} {:>6.2}%  {:>7}/s  {latency:>6.2} ms  {}\n",
            share * 100.0,
            format_count((requests as f64 / seconds) as u64),
            failed(errors),
        )
    };

    let mut lines: String = after.releases.iter().map(line).collect();
    if after.lost > before.lost {
        let lost = failed(after.lost - before.lost);
        lines.push_str(&format!("no response: {lost}\n"));
    }
    lines
}
