//! How the rate of an open loop changes over time.

/// A time in which the load changes linearly. A load of 1 is the plan's rate.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Slope {
    pub(crate) seconds: f64,
    pub(crate) from: f64,
    pub(crate) to: f64,
}

/// Consecutive slopes, each longer than 0. After the last one the load is 1.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Shape(pub(crate) Vec<Slope>);

impl Slope {
    fn gradient(&self) -> f64 {
        (self.to - self.from) / self.seconds
    }

    fn area(&self, seconds: f64) -> f64 {
        seconds * (self.from + self.gradient() * seconds / 2.0)
    }
}

impl Shape {
    /// The integral of the load over the first `seconds`.
    pub(crate) fn area(&self, mut seconds: f64) -> f64 {
        let mut area = 0.0;
        for slope in &self.0 {
            let part = seconds.min(slope.seconds);
            area += slope.area(part);
            seconds -= part;
        }
        area + seconds
    }

    /// The highest load of the slopes.
    pub(crate) fn peak(&self) -> f64 {
        self.0.iter().map(|slope| slope.from.max(slope.to)).reduce(f64::max).unwrap_or(1.0)
    }

    /// The inverse of [`Shape::area`].
    pub(super) fn seconds_until(&self, mut area: f64) -> f64 {
        let mut seconds = 0.0;
        for slope in &self.0 {
            let whole = slope.area(slope.seconds);
            if area < whole {
                let load = (slope.from.powi(2) + 2.0 * slope.gradient() * area).max(0.0).sqrt();
                return seconds + 2.0 * area / (slope.from + load).max(f64::MIN_POSITIVE);
            }
            area -= whole;
            seconds += slope.seconds;
        }
        seconds + area
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_follow_ramps_and_skip_pauses() {
        let slopes = [(0.0, 2.0), (0.0, 0.0), (3.0, 3.0), (3.0, 1.0)];
        let shape = Shape(slopes.map(|(from, to)| Slope { seconds: 2.0, from, to }).into());
        for (seconds, area) in [(0.0, 0.0), (1.0, 0.5), (4.0, 2.0), (7.0, 10.5), (9.0, 13.0)] {
            assert_eq!((shape.area(seconds), shape.seconds_until(area)), (area, seconds));
        }
    }
}
