//! The stages of a failover: their times from the nodes' logs, and a picture of them.

use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use cluster_tests::cluster::Cluster;
use plotters::prelude::*;
use serde_json::Value;

/// Each stage, and the message in the log with which it ends. The last one ends with the pause.
pub const STAGES: [(&str, &str); 6] = [
    ("the kernel ends the process", "connection lost"),
    ("its port refuses", "cannot connect"),
    ("Raft: votes if needed, Fence", "decision: fence"),
    ("promises, Raft: Elect", "decision: elect"),
    ("epoch start", "open: serving as master"),
    ("waiting commits, and a new one", ""),
];
const COLOURS: [RGBColor; STAGES.len()] = [
    RGBColor(187, 187, 187),
    RGBColor(204, 187, 68),
    RGBColor(102, 204, 238),
    RGBColor(68, 119, 170),
    RGBColor(34, 136, 51),
    RGBColor(238, 102, 119),
];
const DAY_S: f64 = 86_400.0;

/// The end of each stage, in milliseconds after the fault.
pub type Ends = [f64; STAGES.len()];

/// The lines of all nodes that end a stage: the stage, and the second of the day. The nodes must log JSON.
pub struct Marks(Vec<(usize, f64)>);

impl Marks {
    pub fn read(cluster: &Cluster) -> Marks {
        let mark = |line: &str| {
            let line: Value = serde_json::from_str(line).ok()?;
            let stage = STAGES.iter().position(|(_, msg)| line["msg"] == *msg)?;
            let time = line["ts"].as_str()?.split_once('T')?.1.strip_suffix('Z')?;
            let add = |sum: f64, part: &str| Some(60.0 * sum + part.parse::<f64>().ok()?);
            Some((stage, time.split(':').try_fold(0.0, add)?))
        };
        let logs: Vec<String> = cluster.nodes.iter().map(|node| node.log_text()).collect();
        Marks(logs.iter().flat_map(|log| log.lines()).filter_map(mark).collect())
    }

    /// A stage ends with the first node that logs its end. None if a line is missing.
    pub fn ends(&self, blow: SystemTime, pause_ms: f64) -> Option<Ends> {
        let blow_s = blow.duration_since(UNIX_EPOCH).ok()?.as_secs_f64();
        let mut ends = [pause_ms; STAGES.len()];
        for (stage, end) in ends.iter_mut().enumerate().take(STAGES.len() - 1) {
            let marks = self.0.iter().filter(|(of, _)| *of == stage);
            let after_ms = marks.map(|(_, at)| (at - blow_s).rem_euclid(DAY_S) * 1e3);
            *end = after_ms.min_by(f64::total_cmp).filter(|ms| *ms <= pause_ms)?;
        }
        Some(ends)
    }
}

/// Draws one bar for each row, divided into the stages.
pub fn draw(path: &Path, rows: &[(String, Ends)]) -> Result<(), Box<dyn std::error::Error>> {
    let font = |size| ("sans-serif", size).into_font();
    let longest = rows.iter().map(|(_, ends)| ends[STAGES.len() - 1]).fold(1.0, f64::max);
    let root = SVGBackend::new(path, (1200, 150 + 80 * rows.len() as u32)).into_drawing_area();
    root.fill(&WHITE)?;
    let title = "From kill -9 of the master to the first new commit (medians)";
    root.draw(&Text::new(title, (20, 14), font(22)))?;
    let mut x = 20;
    for ((name, _), colour) in STAGES.iter().zip(COLOURS) {
        root.draw(&Rectangle::new([(x, 50), (x + 14, 64)], colour.filled()))?;
        root.draw(&Text::new(*name, (x + 19, 52), font(15)))?;
        x += 42 + 13 * name.len() as i32 / 2;
    }
    let top = rows.len() as f64;
    let mut chart = ChartBuilder::on(&root)
        .margin(20)
        .margin_top(80)
        .x_label_area_size(45)
        .build_cartesian_2d(0.0..longest * 1.08, 0.0..top)?;
    let mut mesh = chart.configure_mesh();
    mesh.disable_mesh().label_style(font(15)).x_desc("ms after the kill").draw()?;
    for (nth, (name, ends)) in rows.iter().enumerate() {
        let y = top - nth as f64;
        chart.draw_series([Text::new(name.clone(), (0.0, y - 0.1), font(17))])?;
        let mut from = 0.0;
        for (end, colour) in ends.iter().zip(COLOURS) {
            let corners = [(from, y - 0.35), (*end, y - 0.8)];
            chart.draw_series([Rectangle::new(corners, colour.filled())])?;
            if end - from > longest / 45.0 {
                let at = ((from + end) / 2.0 - longest / 120.0, y - 0.5);
                chart.draw_series([Text::new(format!("{:.1}", end - from), at, font(15))])?;
            }
            from = *end;
        }
        let at = (from + longest / 150.0, y - 0.5);
        chart.draw_series([Text::new(format!("{from:.1} ms"), at, font(17))])?;
    }
    Ok(root.present()?)
}
