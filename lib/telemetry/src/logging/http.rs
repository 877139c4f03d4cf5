//! OTLP over HTTP with protobuf bodies. The HTTP exporter of `opentelemetry-otlp` cannot be built
//! without the metrics SDK, which Towline does not use.

use opentelemetry_proto::tonic::collector::logs::v1::ExportLogsServiceRequest;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::transform::common::tonic::ResourceAttributesWithSchema;
use opentelemetry_proto::transform::logs::tonic::group_logs_by_resource_and_scope;
use opentelemetry_proto::transform::trace::tonic::group_spans_by_resource_and_scope;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::{OTelSdkError, OTelSdkResult};
use opentelemetry_sdk::logs::{LogBatch, LogExporter};
use opentelemetry_sdk::trace::{SpanData, SpanExporter};
use prost::Message as _;
use reqwest::header::CONTENT_TYPE;
use reqwest::{Client, Response, Url};
use tokio::runtime::Handle;

/// An exporter that posts each batch to one URL.
#[derive(Debug)]
pub(super) struct HttpExporter {
    client: Client,
    url: Url,
    /// The runtime for requests. The SDK calls exporters from threads that have none.
    runtime: Handle,
    resource: ResourceAttributesWithSchema,
}

impl HttpExporter {
    /// Creates an exporter. Must be called inside a tokio runtime.
    pub(super) fn new(client: Client, url: Url) -> Self {
        let resource = ResourceAttributesWithSchema::default();
        Self { client, url, runtime: Handle::current(), resource }
    }

    async fn post(&self, body: Vec<u8>) -> OTelSdkResult {
        let request = self.client.post(self.url.clone());
        let request = request.header(CONTENT_TYPE, "application/x-protobuf").body(body);

        let response = self.runtime.spawn(async move { request.send().await }).await;
        let response =
            response.map_err(|error| OTelSdkError::InternalFailure(error.to_string()))?;
        let result = response.and_then(Response::error_for_status).map(drop);
        result.map_err(|error| OTelSdkError::InternalFailure(error.without_url().to_string()))
    }
}

impl SpanExporter for HttpExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let resource_spans = group_spans_by_resource_and_scope(batch, &self.resource);
        self.post(ExportTraceServiceRequest { resource_spans }.encode_to_vec()).await
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.resource = resource.into();
    }
}

impl LogExporter for HttpExporter {
    async fn export(&self, batch: LogBatch<'_>) -> OTelSdkResult {
        let resource_logs = group_logs_by_resource_and_scope(&batch, &self.resource);
        self.post(ExportLogsServiceRequest { resource_logs }.encode_to_vec()).await
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.resource = resource.into();
    }
}
