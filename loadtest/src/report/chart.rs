//! Line charts as SVG, drawn by plotters, which also escapes their texts.

use std::ops::Range;

use plotters::coord::Shift;
use plotters::element::DashedPathElement;
use plotters::prelude::*;
use serde::{Deserialize, Serialize};

use crate::format::{number, printable};

pub(super) const COLORS: [u32; 10] = [
    0x2f6fde, 0xe8832a, 0x2a9d6b, 0xd64550, 0x8a5cd0, 0x22a9c4, 0x96613d, 0xdb6fb5, 0x9aa226,
    0x66707e,
];
const SIZE: (u32, u32) = (560, 210);
const TEXT: RGBColor = RGBColor(0x5b, 0x66, 0x76);
const GRID: RGBColor = RGBColor(0xe6, 0xe9, 0xee);
const OUTAGE: RGBColor = RGBColor(0xc2, 0x30, 0x2a);
const LABELS_MAX: usize = 7;
/// The label of a threshold names this many lines at most.
const NAMES_MAX: usize = 3;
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
pub(crate) struct Line {
    pub(crate) name: String,
    pub(crate) points: Vec<(f64, f64)>,
    /// The rate that was due, drawn as a pale band behind the line.
    pub(crate) due: Vec<(f64, f64)>,
    /// Drawn as a dashed line.
    pub(crate) threshold: Option<f64>,
}

/// A named part of the time axis, in seconds: a phase, a fault or an outage.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Span {
    pub(crate) name: String,
    pub(crate) start: f64,
    pub(crate) end: f64,
    /// No line crosses an outage.
    #[serde(skip)]
    pub(crate) is_outage: bool,
}

#[derive(Debug)]
pub(crate) struct Chart {
    pub(crate) title: &'static str,
    pub(crate) x: Axis,
    pub(crate) y: Axis,
    pub(crate) lines: Vec<Line>,
    pub(crate) spans: Vec<Span>,
}

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;
type Drawn = Result<(), DrawingAreaErrorKind<std::io::Error>>;

impl Line {
    pub(crate) fn new(name: &str, points: impl IntoIterator<Item = (f64, f64)>) -> Self {
        Self {
            name: printable(name),
            points: points.into_iter().collect(),
            due: Vec::new(),
            threshold: None,
        }
    }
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

impl Chart {
    pub(crate) fn is_empty(&self) -> bool {
        self.points().next().is_none()
    }

    fn points(&self) -> impl Iterator<Item = &(f64, f64)> {
        self.lines.iter().flat_map(|line| line.points.iter().chain(&line.due))
    }

    pub(super) fn svg(&self) -> String {
        to_svg(SIZE, |area| self.draw(area))
    }

    fn draw(&self, area: &Area<'_>) -> Drawn {
        let thresholds = self.lines.iter().filter_map(|line| line.threshold);
        let (x, x_labels) = self.x.layout(self.points().map(|point| point.0));
        let (y, y_labels) = self.y.layout(self.points().map(|point| point.1).chain(thresholds));
        let mut chart = ChartBuilder::on(area)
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
        let spans = self.spans.iter().filter(|it| it.start < x.end && it.end > x.start);
        for (span, opacity) in spans.zip([0.12, 0.06].into_iter().cycle()) {
            let corners = [(span.start.max(x.start), y.end), (span.end.min(x.end), y.start)];
            let fill = if span.is_outage { OUTAGE.mix(0.2) } else { TEXT.mix(opacity) };
            chart.draw_series([Rectangle::new(corners, fill.filled())])?;
            let name = Text::new(printable(&span.name), (12, 4), upright.clone());
            chart.draw_series([EmptyElement::at(corners[0]) + name])?;
        }
        for (number, line) in self.lines.iter().enumerate() {
            let style = color(number).filled().stroke_width(2);
            if let Some(threshold) = line.threshold {
                let sharers = self.lines.iter().filter(|it| it.threshold == line.threshold);
                let names: Vec<&str> = sharers.map(|it| it.name.as_str()).collect();
                let color = if names.len() > 1 { TEXT } else { color(number) };
                let ends = [x.start, x.end].map(|x| (x, self.y.position(threshold)));
                if names[0] == line.name {
                    chart.draw_series([DashedPathElement::new(ends, 6, 4, color)])?;
                    let font = ("sans-serif", 13).into_font().color(&color);
                    let mut label = format!("threshold {}", self.y.label(ends[0].1));
                    if names.len() < self.lines.len() && names.len() <= NAMES_MAX {
                        label += &format!(": {}", names.join(", "));
                    }
                    chart.draw_series([
                        EmptyElement::at(ends[0]) + Text::new(label, (6, -12), font)
                    ])?;
                }
            }
            if !line.due.is_empty() {
                let pale = color(number).mix(0.25).stroke_width(7);
                chart.draw_series([PathElement::new(extremes(&line.due), pale)])?;
            }
            let points = extremes(&line.points);
            for piece in points.chunk_by(|one, next| !self.has_outage(one.0..next.0)) {
                let places = piece.iter().map(|(x, y)| (self.x.position(*x), self.y.position(*y)));
                if points.len() < DOTS_MAX || piece.len() == 1 {
                    chart.draw_series(places.clone().map(|place| Circle::new(place, 2, style)))?;
                }
                chart.draw_series([PathElement::new(Vec::from_iter(places), style)])?;
            }
        }
        Ok(())
    }

    fn has_outage(&self, time: Range<f64>) -> bool {
        self.spans.iter().any(|it| it.is_outage && it.start < time.end && time.start < it.end)
    }
}

fn to_svg(size: (u32, u32), draw: impl FnOnce(&Area<'_>) -> Drawn) -> String {
    let mut svg = String::new();
    let area = SVGBackend::with_string(&mut svg, size).into_drawing_area();
    draw(&area).and_then(|()| area.present()).expect("drawing into a string cannot fail");
    drop(area);
    svg
}

fn color(line: usize) -> RGBColor {
    let [_, red, green, blue] = COLORS[line % COLORS.len()].to_be_bytes();
    RGBColor(red, green, blue)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_is_broken_at_an_outage_and_not_at_a_phase() {
        let pieces = |is_outage| {
            let lines = vec![Line::new("a", (0..20).map(|second| (second.into(), 1.0)))];
            let spans = vec![Span { name: String::new(), start: 5.2, end: 5.8, is_outage }];
            let x = Axis::Seconds(20.0);
            let y = Axis::Linear(number);
            Chart { title: "", x, y, lines, spans }.svg().matches("stroke=\"#2F6FDE\"").count()
        };
        assert_eq!((pieces(false), pieces(true)), (1, 2));
    }

    #[test]
    fn threshold_names_its_workloads_once() {
        let lines = [("get", 5.0), ("<put>", 9.0), ("list", 5.0)]
            .map(|(name, ms)| Line { threshold: Some(ms), ..Line::new(name, [(1.0, 1.0)]) });
        let x = Axis::Seconds(20.0);
        let y = Axis::Linear(number);
        let svg = Chart { title: "", x, y, lines: lines.into(), spans: Vec::new() }.svg();
        assert_eq!(["get, list", "&lt;put&gt;"].map(|text| svg.matches(text).count()), [1, 1]);
    }
}
