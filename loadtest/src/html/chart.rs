//! Line charts as SVG, drawn by plotters, which also escapes their texts.

use std::ops::Range;

use plotters::prelude::*;
use serde::{Deserialize, Serialize};

use crate::format::number;

pub(super) const COLORS: [u32; 10] = [
    0x2f6fde, 0xe8832a, 0x2a9d6b, 0xd64550, 0x8a5cd0, 0x22a9c4, 0x96613d, 0xdb6fb5, 0x9aa226,
    0x66707e,
];
const SIZE: (u32, u32) = (560, 210);
const TEXT: RGBColor = RGBColor(0x5b, 0x66, 0x76);
const GRID: RGBColor = RGBColor(0xe6, 0xe9, 0xee);
const LABELS_MAX: usize = 7;
/// Lines with fewer points show them as dots.
const DOTS_MAX: usize = 12;

/// The functions format the labels.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Axis {
    /// From 0 to at least this time.
    Seconds(f64),
    /// From 0.
    Linear(fn(f64) -> String),
    /// Whole powers of ten.
    Logarithmic(fn(f64) -> String),
}

#[derive(Debug)]
pub(crate) struct Line<'a> {
    pub(crate) name: &'a str,
    pub(crate) points: Vec<(f64, f64)>,
}

/// A named part of the time axis, in seconds: a phase or a fault.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Span {
    pub(crate) name: String,
    pub(crate) start: f64,
    pub(crate) end: f64,
}

#[derive(Debug)]
pub(crate) struct Chart<'a> {
    pub(crate) title: &'a str,
    pub(crate) x: Axis,
    pub(crate) y: Axis,
    pub(crate) lines: Vec<Line<'a>>,
    pub(crate) spans: &'a [Span],
}

impl Axis {
    fn position(self, value: f64) -> f64 {
        if let Self::Logarithmic(_) = self { value.max(1e-3).log10() } else { value }
    }

    /// The range of positions for these values, and the most labels on it.
    fn layout(self, values: impl Iterator<Item = f64>) -> (Range<f64>, usize) {
        let positions = values.map(|value| self.position(value));
        let (min, max) =
            positions.fold((f64::MAX, f64::MIN), |(min, max), it| (min.min(it), max.max(it)));
        match self {
            Self::Seconds(end) => (0.0..end.max(max).max(1.0), LABELS_MAX + 2),
            Self::Linear(_) if max > 0.0 => (0.0..max * 1.1, LABELS_MAX),
            Self::Linear(_) => (0.0..1.0, 2),
            Self::Logarithmic(_) => {
                let decades = (max.ceil() - min.floor()).max(1.0);
                (min.floor()..min.floor() + decades, decades as usize + 1)
            }
        }
    }

    fn label(self, position: f64) -> String {
        match self {
            Self::Seconds(_) => format!("{} s", number(position)),
            Self::Linear(label) => label(position),
            Self::Logarithmic(label) => label(10_f64.powf(position)),
        }
    }
}

impl Chart<'_> {
    pub(super) fn is_empty(&self) -> bool {
        self.points().next().is_none()
    }

    fn points(&self) -> impl Iterator<Item = &(f64, f64)> {
        self.lines.iter().flat_map(|line| &line.points)
    }

    pub(super) fn svg(&self) -> String {
        let mut svg = String::new();
        self.draw(&mut svg).expect("drawing into a string cannot fail");
        svg
    }

    fn draw(&self, svg: &mut String) -> Result<(), DrawingAreaErrorKind<std::io::Error>> {
        let (x, x_labels) = self.x.layout(self.points().map(|point| point.0));
        let (y, y_labels) = self.y.layout(self.points().map(|point| point.1));
        let area = SVGBackend::with_string(svg, SIZE).into_drawing_area();
        let mut chart = ChartBuilder::on(&area)
            .margin_top(12)
            .margin_right(28)
            .x_label_area_size(26)
            .y_label_area_size(66)
            .build_cartesian_2d(x.clone(), y.clone())?;
        let font = ("sans-serif", 14).into_font().color(&TEXT);
        chart
            .configure_mesh()
            .max_light_lines(0)
            .bold_line_style(GRID)
            .axis_style(GRID)
            .label_style(font.clone())
            .x_labels(x_labels)
            .y_labels(y_labels)
            .x_label_formatter(&|position| self.x.label(*position))
            .y_label_formatter(&|position| self.y.label(*position))
            .draw()?;
        let upright = font.transform(FontTransform::Rotate90);
        for (span, opacity) in
            self.spans.iter().filter(|it| it.start < x.end).zip([0.12, 0.06].into_iter().cycle())
        {
            let corners = [(span.start, y.end), (span.end, y.start)];
            chart.draw_series([Rectangle::new(corners, TEXT.mix(opacity).filled())])?;
            let name = Text::new(span.name.clone(), (12, 4), upright.clone());
            chart.draw_series([EmptyElement::at(corners[0]) + name])?;
        }
        for (line, color) in self.lines.iter().zip(COLORS.iter().cycle()) {
            let [_, red, green, blue] = color.to_be_bytes();
            let style = RGBColor(red, green, blue).filled().stroke_width(2);
            let points = extremes(&line.points).into_iter();
            let points: Vec<_> =
                points.map(|(x, y)| (self.x.position(x), self.y.position(y))).collect();
            if points.len() < DOTS_MAX {
                chart.draw_series(points.iter().map(|point| Circle::new(*point, 2, style)))?;
            }
            chart.draw_series([PathElement::new(points, style)])?;
        }
        area.present()
    }
}

/// The lowest and the highest point of each pixel column, so that long runs keep their spikes.
fn extremes(points: &[(f64, f64)]) -> Vec<(f64, f64)> {
    let columns = points.chunks(points.len().div_ceil(SIZE.0 as usize).max(1));
    let mut kept = Vec::new();
    for column in columns {
        for pick in [f64::min, f64::max] {
            kept.extend(column.iter().map(|point| point.1).reduce(pick).map(|y| (column[0].0, y)));
        }
    }
    kept.dedup();
    kept
}
