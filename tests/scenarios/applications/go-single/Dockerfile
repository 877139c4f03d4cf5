FROM golang:1.24
WORKDIR $GOPATH/src/site
COPY . .
RUN go install
EXPOSE 8080
CMD site -listen :8080
