//! The page /metrics. `deploy/guides/reference.md` lists every name, and a test compares it with this code.
//!
//! `EventMetrics` count events as they happen. Everything else is known anyway, and goes into an [`Exposition`] at
//! each scrape.

mod measures;
pub mod process;
pub(super) mod status;

use std::borrow::Cow;
use std::fmt;

pub(crate) use measures::EventMetrics;
pub(super) use measures::{BUCKET_BOUNDS_S, election_reason_name, install_fsync_observer};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

/// The values of one scrape. A name that ends with `_total` is a counter, and any other one a gauge.
#[derive(Debug, Default)]
pub struct Exposition(Vec<Family>);

/// One metric, with a value for each set of labels.
#[derive(Debug)]
struct Family {
    name: String,
    help: Cow<'static, str>,
    samples: Vec<(Vec<(&'static str, String)>, f64)>,
}

/// A number that converts to a float, the only type that Prometheus has.
pub trait Number {
    fn float(self) -> f64;
}

macro_rules! numbers {
    ($($type:ty),*) => {$(
        impl Number for $type {
            fn float(self) -> f64 {
                self as f64
            }
        }
    )*};
}
numbers!(u8, u32, u64, usize, f64);

impl Number for bool {
    fn float(self) -> f64 {
        self.into()
    }
}

/// The value of a metric, if it has one at present.
pub trait OptionalMetricValue {
    fn present(self) -> Option<f64>;
}

impl<T: Number> OptionalMetricValue for T {
    fn present(self) -> Option<f64> {
        Some(self.float())
    }
}

impl<T: Number> OptionalMetricValue for Option<T> {
    fn present(self) -> Option<f64> {
        self.map(T::float)
    }
}

/// Puts metrics into an [`Exposition`]. A row is `name, help => value;`, or with labels
/// `name, help, for item in items => {"label": text, ...} value;`. The name omits the prefix `packmaster_`. A value
/// that is `None` is left out.
#[macro_export]
macro_rules! metrics {
    ($out:ident;) => {};
    ($out:ident; $name:literal, $help:literal => $value:expr; $($rest:tt)*) => {
        if let Some(value) = $crate::telemetry::metrics::OptionalMetricValue::present($value) {
            $out.single($name, $help, value);
        }
        $crate::metrics!($out; $($rest)*);
    };
    ($out:ident; $name:literal, $help:literal, for $item:pat in $items:expr
        => {$($label:literal: $text:expr),*} $value:expr; $($rest:tt)*) => {
        $out.family(concat!("packmaster_", $name), $help);
        for $item in $items {
            if let Some(value) = $crate::telemetry::metrics::OptionalMetricValue::present($value) {
                $out.sample(&[$(($label, $text)),*], value);
            }
        }
        $crate::metrics!($out; $($rest)*);
    };
}

impl Exposition {
    /// Starts a metric. `name` is the full name, including any prefix.
    pub fn family(&mut self, name: &str, help: &'static str) {
        self.0.push(Family { name: name.to_owned(), help: help.into(), samples: Vec::new() });
    }

    /// Adds a value to the metric that was started last.
    pub fn sample(&mut self, labels: &[(&'static str, &str)], value: impl Number) {
        let labels = labels.iter().map(|(key, value)| (*key, (*value).to_owned())).collect();
        self.0.last_mut().expect("a metric was begun").samples.push((labels, value.float()));
    }

    /// Adds a metric without labels. `name` omits the prefix `packmaster_`.
    pub fn single(&mut self, name: &str, help: &'static str, value: impl Number) {
        self.family(&format!("packmaster_{name}"), help);
        self.sample(&[], value);
    }

    /// Prometheus text exposition format 0.0.4.
    pub fn text<'a>(self, measures: impl Into<Option<&'a EventMetrics>>) -> String {
        let mut registry = Registry::default();
        let mut text = String::new();
        registry.register_collector(Box::new(self));
        if let Some(measures) = measures.into() {
            measures.register(registry.sub_registry_with_prefix("packmaster"));
        }
        prometheus_text::encode(&mut text, &registry).expect("writing to a string cannot fail");
        text
    }
}

impl Collector for Exposition {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for Family { name, help, samples } in &self.0 {
            let counter = name.strip_suffix("_total");
            let kind = if counter.is_some() { MetricType::Counter } else { MetricType::Gauge };
            let mut family =
                encoder.encode_descriptor(counter.unwrap_or(name), help, None, kind)?;
            for (labels, value) in samples {
                let mut sample = family.encode_family(labels)?;
                // Whole numbers have no decimal point, for scripts.
                let whole = Some(*value as i64).filter(|whole| *whole as f64 == *value);
                match (counter, whole) {
                    (Some(_), Some(_)) => {
                        sample.encode_counter::<NoLabelSet, _, f64>(&(*value as u64), None)?
                    }
                    (Some(_), None) => sample.encode_counter::<NoLabelSet, _, f64>(value, None)?,
                    (None, Some(whole)) => sample.encode_gauge(&whole)?,
                    (None, None) => sample.encode_gauge(value)?,
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
