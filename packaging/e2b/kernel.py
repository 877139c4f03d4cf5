"""The Python kernel of interpreter.py: ipykernel, with variables for one execution and results as JSON."""
import json
import os
import random
import sys
from pathlib import Path
from typing import Any

from ipykernel.ipkernel import IPythonKernel
from ipykernel.kernelapp import IPKernelApp
from traitlets.config import Config

# The variables of a sandbox that has started from a snapshot in which this kernel was already running.
ENVIRONMENT = Path("/run/towline/environment")


def adopt_sandbox() -> None:
    """Takes the sandbox's variables, and stops sharing random numbers with the snapshot's other sandboxes."""
    for variable in ENVIRONMENT.read_bytes().split(b"\0")[:-1]:
        name, _, value = variable.partition(b"=")
        # A login shell has extended the path.
        if name != b"PATH" or value not in os.environb.get(name, b""):
            os.environb[name] = value
    random.seed()
    if "numpy.random" in sys.modules:
        sys.modules["numpy.random"].seed()


def as_json(value: dict | list) -> dict | list | None:
    try:
        return json.loads(json.dumps(value, allow_nan=False))
    except (TypeError, ValueError, RecursionError):
        return None


def columns(frame: Any) -> dict[str, Any]:
    """Returns the `data` of a pandas DataFrame."""
    options = {"orient": "values", "date_format": "iso", "double_precision": 15, "default_handler": str}
    return {"e2b/data": {str(name): json.loads(column.to_json(**options)) for name, column in frame.items()}}


class Kernel(IPythonKernel):
    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.has_sandbox = False
        display = self.shell.display_formatter
        for kind in dict, list:
            display.formatters["application/json"].for_type(kind, as_json)
        # The class's module depends on the version of pandas.
        for module in "pandas", "pandas.core.frame":
            display.mimebundle_formatter.for_type_by_name(module, "DataFrame", columns)

    async def execute_request(self, stream: Any, ident: Any, parent: dict[str, Any]) -> None:
        if not self.has_sandbox and ENVIRONMENT.exists():
            self.has_sandbox = True
            adopt_sandbox()
        variables = parent["metadata"].get("env_vars", {})
        previous = {name: os.environ[name] for name in variables if name in os.environ}
        try:
            os.environ.update(variables)
            await super().execute_request(stream, ident, parent)
        finally:
            for name in variables:
                os.environ.pop(name, None)
            os.environ.update(previous)


if __name__ == "__main__":
    config = Config()
    config.InteractiveShell.colors = "nocolor"
    config.HistoryManager.enabled = False
    config.PlainTextFormatter.max_seq_length = 0
    IPKernelApp.launch_instance(kernel_class=Kernel, config=config)
