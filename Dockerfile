# An image for servers and workers: docker build -t offbeat:0.13.0 .
# With GPUs: docker build --build-arg TORCH=https://download.pytorch.org/whl/cu130 -t offbeat:0.13.0 .
FROM python:3.14-slim
ARG TORCH=https://download.pytorch.org/whl/cpu
ARG EXTRAS=
# KubeRay checks the health of pods with wget
RUN apt-get update \
    && apt-get install --yes --no-install-recommends tini wget \
    && rm -rf /var/lib/apt/lists/* \
    && pip install --no-cache-dir torch --index-url "$TORCH"
COPY . /src
RUN pip install --no-cache-dir "/src${EXTRAS:+[$EXTRAS]}" && rm -rf /src && useradd --create-home --uid 1000 offbeat
USER 1000
WORKDIR /home/offbeat
ENV PYTHONUNBUFFERED=1
# passes signals on, so that workers leave in good order
ENTRYPOINT ["tini", "--"]
CMD ["offbeat", "--help"]
