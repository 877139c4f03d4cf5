ARG PYTHON=3.12
FROM python:${PYTHON}-slim AS builder
RUN python -m venv /opt/venv
ENV PATH="/opt/venv/bin:$PATH"
RUN --mount=type=cache,target=/root/.cache/pip pip install fastapi uvicorn

FROM python:${PYTHON}-slim AS runtime
RUN useradd --create-home --uid 1234 web && mkdir /data && chown web /data
COPY --from=builder /opt/venv /opt/venv
ENV PATH="/opt/venv/bin:$PATH"
WORKDIR /code
COPY main.py .
USER web
EXPOSE 8000
CMD ["uvicorn", "main:app", "--host", "0.0.0.0", "--port", "8000"]
