FROM python:3.12-slim

ENV PYTHONUNBUFFERED=1 \
    PORT=8000
WORKDIR /app

RUN apt-get update \
    # make is for packages without wheels.
    && apt-get install -y --no-install-recommends make jq libyaml-0-2 \
    && rm -rf /var/lib/apt/lists/*

COPY requirements.txt .
RUN pip install --no-cache-dir -r requirements.txt
COPY . .

EXPOSE 8000
HEALTHCHECK --interval=30s CMD curl -f http://localhost:8000/health || exit 1
CMD gunicorn --bind 0.0.0.0:$PORT app:app
