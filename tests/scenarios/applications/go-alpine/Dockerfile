FROM golang:1.24 AS builder
WORKDIR /src
COPY . .
RUN CGO_ENABLED=0 go build -o /server main.go

FROM alpine:3.20
RUN apk --no-cache upgrade
WORKDIR /root/
COPY --from=builder /server .
COPY about.html .
EXPOSE 8080
CMD ["./server"]
