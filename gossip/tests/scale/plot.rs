//! Plots a member's traffic by the size of its mesh, on logarithmic axes.

use std::error::Error;

use plotters::prelude::*;

/// From Okabe and Ito's colorblind-safe palette.
const COLORS: [RGBColor; 3] = [RGBColor(0, 114, 178), RGBColor(0, 158, 115), RGBColor(213, 94, 0)];

/// A line: its name, and its points in ascending order.
pub struct Line<'a> {
    pub name: &'a str,
    pub points: Vec<(f64, f64)>,
}

/// The plot as SVG. Values must be at least 1.
pub fn svg(title: &str, x: &str, y: &str, lines: &[Line; 3]) -> Result<String, Box<dyn Error>> {
    let points = lines.iter().flat_map(|line| &line.points);
    let (x_max, y_max) = points.fold((10.0, 10.0), |max, (x, y)| (x.max(max.0), y.max(max.1)));
    let mut svg = String::new();
    {
        let root = SVGBackend::with_string(&mut svg, (760, 400)).into_drawing_area();
        root.fill(&WHITE)?;
        let mut chart = ChartBuilder::on(&root)
            .caption(title, ("sans-serif", 19))
            .margin(15)
            .set_left_and_bottom_label_area_size(65)
            .build_cartesian_2d((1.0..x_max).log_scale(), (1.0..2.0 * y_max).log_scale())?;
        chart.configure_mesh().max_light_lines(0).label_style(("sans-serif", 15)).x_desc(x).y_desc(y).draw()?;
        for (line, color) in lines.iter().zip(COLORS) {
            chart
                .draw_series(LineSeries::new(line.points.clone(), color.filled().stroke_width(2)).point_size(3))?
                .label(line.name)
                .legend(move |at| Circle::new(at, 4, color.filled()));
        }
        chart
            .configure_series_labels()
            .position(SeriesLabelPosition::UpperLeft)
            .label_font(("sans-serif", 15))
            .draw()?;
        root.present()?;
    }
    Ok(svg)
}
