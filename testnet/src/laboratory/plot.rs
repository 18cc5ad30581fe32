//! SVG plots of data series, with vertical marks for events. Axes begin at zero.

use std::error::Error;

use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

const WIDTH: u32 = 900;
const HEIGHT: u32 = 420;
/// The height of each plot in a stack.
const PANEL_HEIGHT: u32 = 240;
const FONT: (&str, u32) = ("sans-serif", 15);
const LINE_HEIGHT: u32 = 16;
/// Labels of marks are staggered over this many rows, so that close ones do not overlap.
const LABEL_ROWS: usize = 4;
const GRAY: RGBColor = RGBColor(85, 85, 85);
/// Okabe and Ito's colorblind-safe palette.
const COLOURS: [RGBColor; 7] = [
    RGBColor(0, 114, 178),
    RGBColor(213, 94, 0),
    RGBColor(0, 158, 115),
    RGBColor(204, 121, 167),
    RGBColor(230, 159, 0),
    RGBColor(86, 180, 233),
    BLACK,
];
/// The number of series that get distinct colours.
pub const SERIES_MAX: usize = COLOURS.len();

/// A data series. Series with the same name share a colour.
#[derive(Debug, Clone, PartialEq)]
pub struct Series {
    pub name: String,
    pub points: Vec<(f64, f64)>,
    /// Whether the points are joined by a line.
    pub is_line: bool,
}

impl Series {
    /// The sum of the y values.
    pub fn sum(&self) -> f64 {
        self.points.iter().map(|(_, y)| y).sum()
    }
}

/// A chart.
#[derive(Debug, Clone, PartialEq)]
pub struct Plot {
    pub title: String,
    /// The axis labels.
    pub x: String,
    pub y: String,
    pub series: Vec<Series>,
    /// Events, as (time, label).
    pub marks: Vec<(f64, String)>,
}

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

/// Renders plots stacked vertically, with a common x range. Only the first plot's marks get labels, at the top.
pub(crate) fn stack(plots: &[Plot]) -> String {
    let mut svg = String::new();
    draw(plots, &mut svg).expect("drawing into a string does no I/O");
    svg
}

fn draw(plots: &[Plot], svg: &mut String) -> Result<(), Box<dyn Error>> {
    let marks = plots.iter().flat_map(|plot| &plot.marks).map(|(x, _)| *x);
    let x_end = axis_end(plots.iter().flat_map(Plot::points).map(|(x, _)| *x).chain(marks));
    let labels_height = LINE_HEIGHT * plots.first().map_or(0, |plot| plot.marks.len().min(LABEL_ROWS)) as u32;
    let height = labels_height + HEIGHT.max(PANEL_HEIGHT * plots.len() as u32);
    let root = SVGBackend::with_string(svg, (WIDTH, height)).into_drawing_area();
    root.fill(&WHITE)?;
    let (labels, panels) = root.split_vertically(labels_height);
    // Only the first plot takes the area for labels.
    let mut labels = Some(&labels);
    for (plot, area) in plots.iter().zip(panels.split_evenly((plots.len(), 1))) {
        plot.draw(&area, x_end, labels.take())?;
    }
    Ok(root.present()?)
}

/// An axis limit 5 % above the largest value. plotters needs a finite range that is not empty.
fn axis_end(values: impl Iterator<Item = f64>) -> f64 {
    1.05 * values.filter(|value| value.is_finite() && *value > 0.0).reduce(f64::max).unwrap_or(1.0)
}

impl Plot {
    /// The plot as SVG text.
    pub fn svg(&self) -> String {
        stack(std::slice::from_ref(self))
    }

    fn points(&self) -> impl Iterator<Item = &(f64, f64)> {
        self.series.iter().flat_map(|series| &series.points)
    }

    fn draw(&self, area: &Area, x_end: f64, labels: Option<&Area>) -> Result<(), Box<dyn Error>> {
        let y_end = axis_end(self.points().map(|(_, y)| *y));
        // The legend has a row of its own, because plotters' box would hide data.
        let (legend, area) = area.titled(&self.title, (FONT.0, 19))?.split_vertically(LINE_HEIGHT);
        let mut chart = ChartBuilder::on(&area)
            .margin(8)
            .margin_right(20)
            .x_label_area_size(38)
            .y_label_area_size(65)
            .build_cartesian_2d(0.0..x_end, 0.0..y_end)?;
        chart
            .configure_mesh()
            .disable_x_mesh()
            .max_light_lines(0)
            .y_labels(7)
            .label_style(FONT)
            .x_desc(&self.x)
            .y_desc(&self.y)
            .draw()?;
        for (index, (x, what)) in self.marks.iter().enumerate() {
            chart.draw_series(DashedLineSeries::new([(*x, 0.0), (*x, y_end)], 6, 6, GRAY.into()))?;
            let Some(labels) = labels else { continue };
            // A label near the right edge extends to the left of its mark, so that it stays visible.
            let is_near_right_edge = *x > 0.7 * x_end;
            let (side, text) = if is_near_right_edge {
                (HPos::Right, format!("{what} ▾"))
            } else {
                (HPos::Left, format!("▾ {what}"))
            };
            let (pixel_x, _) = chart.backend_coord(&(*x, 0.0));
            let at = (pixel_x, 4 + LINE_HEIGHT as i32 * (index % LABEL_ROWS) as i32);
            labels.draw_text(&text, &FONT.into_font().color(&GRAY).pos(Pos::new(side, VPos::Top)), at)?;
        }
        let (mut legend_x, _) = chart.backend_coord(&(0.0, 0.0));
        let mut names = Vec::<&str>::new();
        for series in &self.series {
            let legend_index = names.iter().position(|name| *name == series.name);
            let colour = COLOURS[legend_index.unwrap_or(names.len()) % COLOURS.len()];
            let points = series.points.iter().copied().filter(|(x, y)| x.is_finite() && y.is_finite());
            if series.is_line {
                chart.draw_series(LineSeries::new(points, colour.stroke_width(2)))?;
            } else {
                chart.draw_series(points.map(|at| Circle::new(at, 3, colour.filled())))?;
            }
            if legend_index.is_none() {
                let style = FONT.into_font().color(&colour);
                legend.draw_text(&series.name, &style, (legend_x, 4))?;
                let (width, _) = legend.estimate_text_size(&series.name, &style)?;
                legend_x += (width + LINE_HEIGHT) as i32;
                names.push(&series.name);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plot(points: &[(f64, f64)]) -> Plot {
        let series = [true, false].map(|is_line| Series { name: "a <-> b".into(), points: points.into(), is_line });
        Plot {
            title: "t".into(),
            x: "s".into(),
            y: "y".into(),
            series: series.into(),
            marks: vec![(0.0, "a & b part".into())],
        }
    }

    #[test]
    fn names_and_marks_are_escaped_and_not_repeated() {
        let svg = stack(&[plot(&[(5.0, 30.0)]), plot(&[(1.0, 2.0)])]);
        assert_eq!(["a &lt;-&gt; b", "a &amp; b part"].map(|text| svg.matches(text).count()), [2, 1], "{svg}");
    }

    #[test]
    fn only_finite_points_are_drawn() {
        let dots = |points: &[_]| plot(points).svg().matches("<circle").count();
        assert_eq!(dots(&[]), 0);
        assert_eq!(dots(&[(0.0, 0.0)]), 1);
        assert_eq!(dots(&[(1.0, f64::INFINITY), (f64::NAN, 1.0), (2.0, 3.0)]), 1);
    }
}
