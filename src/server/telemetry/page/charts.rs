//! The rate and the latency of commits, lag, the verdict, elections and packs on one time axis.
//!
//! Horizontal positions are percentages, and only the curves are stretched. So text keeps its size on any screen.

use maud::{Markup, html};
use packmaster_core::admin::model::Verdict;
use packmaster_core::admin::render::check_code;

use super::events::Event;
use super::{StatusPageContent, clock, format_with_commas, percent};
use crate::telemetry::timeline::{CommitLatencyTotals, SAMPLE_INTERVAL, Sample};

const AXIS_MINUTES_CHOICES: [u64; 4] = [1, 5, 15, 60];
const MINUTE_US: u64 = 60_000_000;
/// Samples are merged to about this many points.
const POINTS_PER_CHART: u64 = 180;
/// If events are closer than this share of the axis, only the newest one is labelled with its number.
const LABEL_DISTANCE_MIN: f64 = 0.07;

/// The time axis that all charts share, with the samples and events on it.
struct TimeAxis<'a> {
    from_us: u64,
    length_us: u64,
    /// The time between two points. If two are much further apart, the node was not sampled in between.
    step_us: u64,
    points: Vec<Sample>,
    events: Vec<&'a Event>,
}

/// A curve's class in the style sheet, and the function that gives its value at a point.
type Curve = (&'static str, fn(&Sample) -> Option<f64>);

pub fn render_charts(page: &StatusPageContent, events: &[Event]) -> Markup {
    let known_us =
        page.samples.first().map_or(0, |first| page.wall_us.saturating_sub(first.wall_us));
    let fitting = AXIS_MINUTES_CHOICES.into_iter().find(|minutes| minutes * MINUTE_US >= known_us);
    let chosen = page.chart_minutes.filter(|chosen| AXIS_MINUTES_CHOICES.contains(chosen));
    let minutes = chosen.or(fitting).unwrap_or(60);
    let axis = TimeAxis::new(page, events, minutes);
    let lag = axis.points.iter().map(|point| point.max_lag_transactions).max().unwrap_or(0);
    html! {
        section.card.charts aria-labelledby="charts" {
            div.title {
                h2 #charts { @match minutes { 1 => { "Last minute" } 60 => { "Last hour" } _ =>
                    { "Last " (minutes) " minutes" } } }
                nav aria-label="Length of the time axis" {
                    @for choice in AXIS_MINUTES_CHOICES {
                        a href={ "?minutes=" (choice) }
                            aria-current=[(choice == minutes).then_some("true")] { (choice) " min" }
                    }
                }
            }
            (render_commit_rate_chart(&axis))
            (render_latency_chart(&axis))
            div.title { h3 { "Lag" }
                span.note { "transactions that the slowest node lacks, at most " b { (format_with_commas(lag)) } } }
            (axis.render_plot(&format!("Lag over time, at most {lag} transactions"),
                &[("lag", |point| Some(point.max_lag_transactions as f64))], VerticalScale::linear_up_to(lag)))
            (axis.render_event_and_health_rows())
        }
    }
}

fn render_commit_rate_chart(axis: &TimeAxis<'_>) -> Markup {
    let rates = || axis.points.iter().filter_map(Sample::commits_per_s);
    let newest = rates().next_back().unwrap_or(0.0);
    let most = rates().fold(0.0, f64::max);
    let label = format!("Commits a second over time, at most {most:.1}");
    html! {
        div.title {
            h3 { "Commits a second" }
            span.note { "in the whole cluster, now " b { (format!("{newest:.1}")) }
                ", at most " b { (format!("{most:.1}")) } }
        }
        (axis.render_plot(&label, &[("mean", Sample::commits_per_s)], VerticalScale::linear_up_to(most.ceil() as u64)))
    }
}

fn render_latency_chart(axis: &TimeAxis<'_>) -> Markup {
    fn mean(of: CommitLatencyTotals) -> Option<f64> {
        (of.commit_count > 0).then(|| of.sum_us as f64 / of.commit_count as f64 / 1000.0)
    }
    fn slowest(of: CommitLatencyTotals) -> Option<f64> {
        (of.commit_count > 0).then(|| of.slowest_us as f64 / 1000.0)
    }
    let mut all = CommitLatencyTotals::default();
    axis.points.iter().for_each(|point| all.add(point.latency));
    let least = axis.points.iter().filter_map(|point| mean(point.latency)).reduce(f64::min);
    let scale = VerticalScale::logarithmic_ms(least.unwrap_or(1.0), slowest(all).unwrap_or(1.0));
    let curves: [Curve; 2] =
        [("slowest", |point| slowest(point.latency)), ("mean", |point| mean(point.latency))];
    html! {
        div.title {
            h3 { "Commit latency" }
            span.note {
                @if let (Some(mean), Some(slowest)) = (mean(all), slowest(all)) {
                    span.key.mean { "mean " b { (format!("{mean:.1} ms")) } } " "
                    span.key.slowest { "slowest " b { (format!("{slowest:.1} ms")) } }
                } @else { "no commits" }
            }
        }
        (axis.render_plot(&format!("Latency of {} commits over time, in milliseconds", all.commit_count),
            &curves, scale))
    }
}

impl<'a> TimeAxis<'a> {
    fn new(page: &StatusPageContent, events: &'a [Event], minutes: u64) -> TimeAxis<'a> {
        let length_us = minutes * MINUTE_US;
        let from_us = page.wall_us.saturating_sub(length_us);
        let step_us = (length_us / POINTS_PER_CHART).max(SAMPLE_INTERVAL.as_micros() as u64);
        let visible =
            &page.samples[page.samples.partition_point(|sample| sample.wall_us < from_us)..];
        let steps = visible.chunk_by(|a, b| a.wall_us / step_us == b.wall_us / step_us);
        let points = steps.map(merge_samples).collect();
        let events =
            events.iter().filter(|event| event.ended_us.is_none_or(|end| end >= from_us)).collect();
        TimeAxis { from_us, length_us, step_us, points, events }
    }

    /// The horizontal position of a time, from 0 to 1.
    fn x_fraction(&self, wall_us: u64) -> f64 {
        (wall_us.saturating_sub(self.from_us) as f64 / self.length_us as f64).min(1.0)
    }

    fn are_adjacent(&self, a: &Sample, b: &Sample) -> bool {
        b.wall_us - a.wall_us <= 2 * self.step_us
    }

    fn render_plot(&self, label: &str, curves: &[Curve], scale: VerticalScale) -> Markup {
        html! {
            svg.plot role="img" aria-label=(label) {
                @for (value, text) in scale.ticks() {
                    @let y = percent(1.0 - scale.y_fraction(value));
                    line.grid x2="100%" y1=(y) y2=(y) {}
                    text x="-8" y=(y) dy="4" text-anchor="end" { (text) }
                }
                @for event in &self.events {
                    @let (x, width) = self.event_x_and_width(event);
                    rect.during.(event.kind) x=(x) width=(width) height="100%" {}
                    line.begins.(event.kind) x1=(x) x2=(x) y2="100%" {}
                }
                svg viewBox="0 0 1000 100" preserveAspectRatio="none" {
                    @for curve in curves { (self.render_curve(*curve, scale)) }
                }
            }
        }
    }

    /// Draws a curve, with gaps where nothing is known.
    fn render_curve(&self, (class, value): Curve, scale: VerticalScale) -> Markup {
        let known =
            Vec::from_iter(self.points.iter().filter_map(|point| Some((point, value(point)?))));
        let mut line = String::new();
        let mut area = String::new();
        for run in known.chunk_by(|(a, _), (b, _)| self.are_adjacent(a, b)) {
            let x = |point: &Sample| 1000.0 * self.x_fraction(point.wall_us);
            let pairs = run.iter().map(|(point, value)| {
                format!("{:.1},{:.1} ", x(point), 100.0 - 100.0 * scale.y_fraction(*value))
            });
            let pairs = String::from_iter(pairs);
            // The last step makes a single point visible.
            line += &format!("M{pairs}h1");
            area += &format!("M{pairs}V100H{:.1}Z", x(run[0].0));
        }
        html! { path.area.(class) d=(area) {} path.line.(class) d=(line) {} }
    }

    fn event_x_and_width(&self, event: &Event) -> (String, String) {
        let x = self.x_fraction(event.began_us);
        (percent(x), percent(event.ended_us.map_or(1.0, |end| self.x_fraction(end)) - x))
    }

    fn render_event_and_health_rows(&self) -> Markup {
        let tick_us = self.length_us / if self.length_us == MINUTE_US { 3 } else { 5 };
        let ticks = (self.from_us.div_ceil(tick_us)..)
            .map(|nth| nth * tick_us)
            .take_while(|at| self.x_fraction(*at) < 0.96);
        let digits = if tick_us < MINUTE_US { 8 } else { 5 };
        let healthy = self.points.iter().filter(|point| point.verdict == Verdict::Healthy).count();
        let label = format!(
            "Healthy at {healthy} of {} points in time. {} elections and packs, which are listed below",
            self.points.len(),
            self.events.len()
        );
        html! {
            svg.lanes role="img" aria-label=(label) {
                (self.render_event_row("election", 10)) (self.render_event_row("pack", 34))
                text x="-8" y="62" text-anchor="end" { "health" }
                line.grid x2="100%" y1="58" y2="58" {}
                @for run in self.points.chunk_by(|a, b| a.verdict == b.verdict && self.are_adjacent(a, b)) {
                    @let (verdict, from_us) = (run[0].verdict, run[0].wall_us.saturating_sub(self.step_us));
                    @let width = self.x_fraction(run[run.len() - 1].wall_us) - self.x_fraction(from_us);
                    @let half = 2 + 3 * check_code(verdict);
                    rect.(verdict.as_str()) x=(percent(self.x_fraction(from_us))) width=(percent(width)) y=(58 - half)
                        height=(2 * half) {
                        title { (verdict.as_str()) " from about " (clock(from_us)) }
                    }
                }
                @for at in ticks {
                    text x=(percent(self.x_fraction(at))) y="84" text-anchor="middle" { (&clock(at)[..digits]) }
                }
            }
        }
    }

    fn render_event_row(&self, kind: &str, y: u32) -> Markup {
        let events = Vec::from_iter(self.events.iter().filter(|event| event.kind == kind));
        html! {
            text x="-8" y=(y + 4) text-anchor="end" { (kind) }
            line.grid x2="100%" y1=(y) y2=(y) {}
            @for (at, event) in events.iter().enumerate() {
                @let (x, width) = self.event_x_and_width(event);
                @let has_room = events.get(at + 1).is_none_or(|next|
                    self.x_fraction(next.began_us) - self.x_fraction(event.began_us) >= LABEL_DISTANCE_MIN);
                @let half = 6 + 3 * event.decision_number.to_string().len();
                g.(kind) {
                    title { (clock(event.title_time_us())) " " (event.title) ": " (event.cause) }
                    rect x=(x) width=(width) y=(y - 3) height="6" {}
                    circle cx=(x) cy=(y) r="4" {}
                    @if has_room {
                        rect x=(x) y=(y - 9) width=(2 * half) height="18" rx="9" transform={ "translate(-" (half) ")" }
                            {}
                        text x=(x) y=(y + 4) text-anchor="middle" { (event.decision_number) }
                    }
                }
            }
        }
    }
}

/// Merges samples into one point. Keeps the worst values, so that a short incident stays visible.
fn merge_samples(samples: &[Sample]) -> Sample {
    let mut merged = samples[0];
    for sample in &samples[1..] {
        merged.wall_us = sample.wall_us;
        merged.latency.add(sample.latency);
        merged.max_lag_transactions = merged.max_lag_transactions.max(sample.max_lag_transactions);
        merged.commits += sample.commits;
        merged.interval_us += sample.interval_us;
        merged.verdict =
            std::cmp::max_by_key(merged.verdict, sample.verdict, |verdict| check_code(*verdict));
    }
    merged
}

#[derive(Clone, Copy)]
enum VerticalScale {
    /// From 0 to this round number, chosen so that its half is round as well.
    Count(f64),
    /// Between these powers of ten. On a linear axis, one failover would flatten the whole hour.
    Milliseconds(i32, i32),
}

impl VerticalScale {
    fn linear_up_to(most: u64) -> VerticalScale {
        let most = most.max(10) as f64;
        let unit = 10f64.powf(most.log10().floor());
        let factors = [1.0, 2.0, 3.0, 4.0, 6.0, 8.0];
        let factor = factors.into_iter().find(|factor| factor * unit >= most);
        VerticalScale::Count(factor.unwrap_or(10.0) * unit)
    }

    fn logarithmic_ms(least: f64, most: f64) -> VerticalScale {
        let low = (least.log10().floor() as i32).max(-1);
        VerticalScale::Milliseconds(low, (most.log10().ceil() as i32).max(low + 2))
    }

    /// The vertical position of a value, from 0 at the bottom to 1 at the top.
    fn y_fraction(self, value: f64) -> f64 {
        match self {
            VerticalScale::Count(top) => value / top,
            VerticalScale::Milliseconds(low, high) => {
                ((value.log10() - f64::from(low)) / f64::from(high - low)).max(0.0)
            }
        }
    }

    fn ticks(self) -> Vec<(f64, String)> {
        let values = match self {
            VerticalScale::Count(top) => vec![0.0, top / 2.0, top],
            VerticalScale::Milliseconds(low, high) => {
                (low..=high).map(|power| 10f64.powi(power)).collect()
            }
        };
        let text = |value: f64| match (self, value) {
            (VerticalScale::Count(_), 1e6..) => format!("{}M", value / 1e6),
            (VerticalScale::Count(_), 1e3..) => format!("{}k", value / 1e3),
            (VerticalScale::Count(_), _) => value.to_string(),
            (VerticalScale::Milliseconds(..), 1e3..) => format!("{} s", value / 1e3),
            (VerticalScale::Milliseconds(..), _) => format!("{value} ms"),
        };
        values.into_iter().map(|value| (value, text(value))).collect()
    }
}
