// Starts an RPC for each JSON line on stdin and prints each result as a JSON line.
//
// usage: probe TARGET
//
// See probe.rs for the input format and requests.rs for the output format.
package main

import (
	"cmp"
	"context"
	"encoding/json"
	"log"
	"os"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/credentials/xds"
	"google.golang.org/grpc/metadata"
	_ "google.golang.org/grpc/xds"
	"google.golang.org/protobuf/types/known/emptypb"
)

const (
	method  = "/trimtab.demo.v1.Catalog/GetItem"
	timeout = 30 * time.Second
)

type request struct {
	Headers [][2]string
	Path    string
}

func main() {
	creds, err := xds.NewClientCredentials(xds.ClientOptions{FallbackCreds: insecure.NewCredentials()})
	if err != nil {
		log.Fatal(err)
	}
	conn, err := grpc.NewClient(os.Args[1], grpc.WithTransportCredentials(creds), grpc.WithIdleTimeout(0))
	if err != nil {
		log.Fatal(err)
	}
	conn.Connect()
	requests := json.NewDecoder(os.Stdin)
	for requests.More() {
		var next request
		if err := requests.Decode(&next); err != nil {
			log.Fatal(err)
		}
		go call(conn, next)
	}
}

func call(conn *grpc.ClientConn, request request) {
	line := map[string]any{"started_at": float64(time.Now().UnixMicro()) / 1e6}
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	for _, header := range request.Headers {
		ctx = metadata.AppendToOutgoingContext(ctx, header[0], header[1])
	}
	var headers, trailers metadata.MD
	path := cmp.Or(request.Path, method)
	err := conn.Invoke(ctx, path, &emptypb.Empty{}, &emptypb.Empty{}, grpc.Header(&headers), grpc.Trailer(&trailers))
	if err != nil {
		line["error"] = err.Error()
	}
	for _, name := range []string{"release", "instance"} {
		if values := metadata.Join(headers, trailers).Get("demo-" + name); len(values) > 0 {
			line[name] = values[0]
		}
	}
	if err := json.NewEncoder(os.Stdout).Encode(line); err != nil {
		log.Fatal(err)
	}
}
