package main

import (
	"crypto/x509"
	"net/http"
	"time"
)

func deep(response http.ResponseWriter, request *http.Request) {
	_, zoneError := time.LoadLocation("Asia/Tokyo")
	roots, _ := x509.SystemCertPool()
	if zoneError != nil || roots.Equal(x509.NewCertPool()) {
		http.Error(response, "no time zones or certificates", 500)
		return
	}
	http.ServeFile(response, request, "about.html")
}

func main() {
	http.HandleFunc("/", func(response http.ResponseWriter, _ *http.Request) { response.Write([]byte("home")) })
	http.HandleFunc("/deep", deep)
	panic(http.ListenAndServe(":8080", nil))
}
