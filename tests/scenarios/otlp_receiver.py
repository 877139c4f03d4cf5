"""Receives OTLP over gRPC and HTTP, and prints each log record and span as a line of JSON.

    otlp_receiver.py GRPC_PORT HTTP_PORT
"""
import json
import logging
import sys
import threading

from oteltest.sink import GrpcSink, HttpSink

LOCK = threading.Lock()


def plain(value):
    kind = value.WhichOneof("value")
    return [plain(item) for item in value.array_value.values] if kind == "array_value" else getattr(value, kind)


def show(item, **fields):
    attributes = {pair.key: plain(pair.value) for pair in item.attributes}
    with LOCK:
        print(json.dumps({"trace": item.trace_id.hex(), "attributes": attributes, **fields}), flush=True)


class Handler:
    def handle_logs(self, request, _headers):
        for resource in request.resource_logs:
            for scope in resource.scope_logs:
                for record in scope.log_records:
                    show(record, signal="log", name=record.event_name, scope=scope.scope.name)

    def handle_trace(self, request, _headers):
        for resource in request.resource_spans:
            for scope in resource.scope_spans:
                for span in scope.spans:
                    show(span, signal="span", name=span.name, failed=span.status.code == 2)

    def handle_metrics(self, _request, _headers):
        pass


logger = logging.getLogger()
HttpSink(Handler(), logger, port=int(sys.argv[2])).start()
grpc = GrpcSink(Handler(), logger, port=int(sys.argv[1]))
grpc.start()
print("{}", flush=True)
grpc.wait_for_termination()
