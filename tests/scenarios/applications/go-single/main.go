package main

import (
	"flag"
	"net/http"
)

func main() {
	address := flag.String("listen", "", "the address to listen on")
	flag.Parse()
	panic(http.ListenAndServe(*address, http.FileServer(http.Dir("static"))))
}
