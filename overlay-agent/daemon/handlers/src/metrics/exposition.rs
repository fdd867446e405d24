//! Encodes metric samples in the OpenMetrics or the Prometheus text format.

use std::fmt;

use overlay_reconciler::pass_times::DurationHistogram;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, NoLabelSet, prometheus_text, text},
    metrics::{MetricType, exemplar::Exemplar},
    registry::{Registry, Unit},
};

use super::{
    TextFormat,
    families::{FamilyKind, MetricFamily},
    readings::Readings,
    samples::{Sample, Value, samples},
};

/// Adapts [`Readings`] to the [`Collector`] trait of `prometheus_client`.
#[derive(Debug)]
struct Exposition(Readings);

/// Encodes `readings` as the body of a scrape response.
pub fn encode_metrics(readings: Readings, format: TextFormat) -> Result<String, fmt::Error> {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(Exposition(readings)));
    let mut output = String::new();
    match format {
        TextFormat::OpenMetrics => text::encode(&mut output, &registry)?,
        TextFormat::Prometheus => prometheus_text::encode(&mut output, &registry)?,
    }
    Ok(output)
}

impl Collector for Exposition {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        for (family, samples) in samples(&self.0) {
            let unit = (!family.unit.is_empty()).then(|| Unit::Other(family.unit.to_owned()));
            let kind = match family.kind {
                FamilyKind::Counter => MetricType::Counter,
                FamilyKind::Gauge => MetricType::Gauge,
                FamilyKind::Histogram => MetricType::Histogram,
                FamilyKind::Info => MetricType::Info,
            };
            let mut metrics =
                encoder.encode_descriptor(family.name, family.help, unit.as_ref(), kind)?;
            for sample in samples {
                let labels = labels(family, &sample);
                match sample.value {
                    Value::Info => metrics.encode_info(&labels)?,
                    Value::Counter(count) => metrics
                        .encode_family(&labels)?
                        .encode_counter(&count, None::<&Exemplar<NoLabelSet, u64>>)?,
                    Value::Gauge(number) => {
                        metrics.encode_family(&labels)?.encode_gauge(&number)?;
                    }
                    Value::Histogram(times) => metrics
                        .encode_family(&labels)?
                        .encode_histogram::<NoLabelSet>(
                            times.sum.as_secs_f64(),
                            times.count(),
                            &buckets(&times),
                            None,
                        )?,
                }
            }
        }
        Ok(())
    }
}

fn labels<'a>(family: &'static MetricFamily, sample: &Sample<'a>) -> Vec<(&'static str, &'a str)> {
    let values = sample.labels.iter().copied();
    family.labels.iter().copied().zip(values).collect()
}

fn buckets(times: &DurationHistogram) -> Vec<(f64, u64)> {
    let limits = DurationHistogram::BUCKET_BOUNDS
        .iter()
        .map(|limit| limit.as_secs_f64());
    let limits = limits.chain([f64::INFINITY]);
    limits.zip(times.buckets).collect()
}
