//! The loss plot, as SVG.

use std::error::Error;

use plotters::prelude::*;

use crate::Report;

/// Longer runs are averaged down to this.
const POINTS_MAX: usize = 640;
const FONT: (&str, u32) = ("sans-serif", 16);
const BLUE_LINE: RGBColor = RGBColor(31, 119, 180);
const ORANGE_LINE: RGBColor = RGBColor(217, 95, 2);

/// Training and validation loss over the steps so far.
pub(crate) fn svg(report: &Report) -> String {
    let mut svg = String::new();
    draw(report, SVGBackend::with_string(&mut svg, (720, 400))).expect("drawing into a string does no I/O");
    svg
}

fn draw(report: &Report, backend: SVGBackend) -> Result<(), Box<dyn Error>> {
    let group = report.losses.len().div_ceil(POINTS_MAX).max(1);
    let means = report.losses.chunks(group).map(|losses| losses.iter().sum::<f64>() / losses.len() as f64);
    let training: Vec<_> = (0..).step_by(group).zip(means).filter(|(_, loss)| loss.is_finite()).collect();
    let validation: Vec<_> = report.validation_losses.iter().copied().filter(|(_, loss)| loss.is_finite()).collect();
    let highest = training.iter().chain(&validation).map(|(_, loss)| *loss).fold(1e-3, f64::max);

    let root = backend.into_drawing_area();
    root.fill(&WHITE)?;
    let mut chart = ChartBuilder::on(&root)
        .margin(20)
        .set_left_and_bottom_label_area_size(50)
        .build_cartesian_2d(0..report.steps.max(1), 0.0..1.2 * highest)?;
    chart
        .configure_mesh()
        // With 0, plotters overflows on an integer axis.
        .max_light_lines(1)
        .label_style(FONT)
        .x_desc("step")
        .y_desc("loss (nats per token)")
        .draw()?;
    let series = [("training", training, BLUE_LINE, 0), ("validation", validation, ORANGE_LINE, 3)];
    for (name, points, color, radius) in series {
        chart
            .draw_series(LineSeries::new(points, color.filled().stroke_width(2)).point_size(radius))?
            .label(name)
            .legend(move |at| Circle::new(at, 4, color.filled()));
    }
    chart.configure_series_labels().position(SeriesLabelPosition::UpperRight).label_font(FONT).draw()?;
    Ok(root.present()?)
}
