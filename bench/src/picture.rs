//! Draws curves on logarithmic axes as SVG.

use std::error::Error as StdError;
use std::fs;
use std::path::Path;

use plotters::coord::Shift;
use plotters::prelude::*;

use crate::error::{Error, Result};

const FONT: &str = "sans-serif";
const PANEL: (u32, u32) = (560, 380);
const COLUMNS: usize = 2;
const COLORS: [RGBColor; 8] = [
    RGBColor(0x7f, 0x7f, 0x7f),
    RGBColor(0x1f, 0x77, 0xb4),
    RGBColor(0xff, 0x7f, 0x0e),
    RGBColor(0x2c, 0xa0, 0x2c),
    RGBColor(0xd6, 0x27, 0x28),
    RGBColor(0x94, 0x67, 0xbd),
    RGBColor(0x8c, 0x56, 0x4b),
    BLACK,
];

/// A chart.
pub(crate) struct Panel {
    pub(crate) title: String,
    pub(crate) curves: Vec<Curve>,
}

/// The name and the points of a curve. All coordinates are above 0, because the axes are
/// logarithmic.
pub(crate) type Curve = (String, Vec<(f64, f64)>);

type Drawn = std::result::Result<(), Box<dyn StdError>>;

/// Draws the panels in two columns, and writes them to a file.
pub(crate) fn write(panels: &[Panel], path: &Path) -> Result<()> {
    let mut svg = String::new();
    let action = format!("drawing {}", path.display());
    draw(panels, &mut svg).map_err(Error::other(&action))?;
    fs::write(path, svg).map_err(Error::io(action))
}

fn draw(panels: &[Panel], svg: &mut String) -> Drawn {
    let rows = panels.len().div_ceil(COLUMNS);
    let size = (PANEL.0 * COLUMNS as u32, PANEL.1 * u32::try_from(rows)?);
    let root = SVGBackend::with_string(svg, size).into_drawing_area();
    root.fill(&WHITE)?;
    for (panel, area) in panels.iter().zip(root.split_evenly((rows, COLUMNS))) {
        draw_panel(panel, &area)?;
    }
    root.present()?;
    Ok(())
}

fn draw_panel(panel: &Panel, area: &DrawingArea<SVGBackend<'_>, Shift>) -> Drawn {
    let points = || panel.curves.iter().flat_map(|(_, points)| points);
    if points().next().is_none() {
        return Ok(());
    }
    let range = |values: &mut dyn Iterator<Item = f64>| {
        let (min, max) = values.fold((f64::MAX, 0.0_f64), |(min, max), value| {
            (min.min(value), max.max(value))
        });
        min..max.max(min * 2.0)
    };
    let (x, y) = (
        range(&mut points().map(|point| point.0)),
        range(&mut points().map(|point| point.1)),
    );
    // Leaves space for the legend above the curves.
    let y = y.start / 1.5..y.end * 30.0;
    let mut chart = ChartBuilder::on(area)
        .caption(&panel.title, (FONT, 16))
        .margin(12)
        .x_label_area_size(28)
        .y_label_area_size(56)
        .build_cartesian_2d(x.log_scale(), y.log_scale())?;
    chart
        .configure_mesh()
        .max_light_lines(1)
        .label_style((FONT, 11))
        .draw()?;
    for ((name, points), color) in panel.curves.iter().zip(COLORS) {
        let line = LineSeries::new(points.iter().copied(), color.stroke_width(2));
        chart
            .draw_series(line.point_size(3))?
            .label(name)
            .legend(move |(x, y)| PathElement::new([(x, y), (x + 18, y)], color.stroke_width(2)));
    }
    chart
        .configure_series_labels()
        .position(SeriesLabelPosition::UpperLeft)
        .background_style(WHITE)
        .label_font((FONT, 11))
        .draw()?;
    Ok(())
}
