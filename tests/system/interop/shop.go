// A service with the standard exporters, and a caller that finds it only by DNS.
//
//	shop http|grpc ADDRESS METRICS_ADDRESS works|fails    serves, with otelhttp or go-grpc-prometheus
//	shop call DNS_ADDRESS PORT SERVICE                    calls the service 50 times per second
package main

import (
	"context"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"time"

	grpcprometheus "github.com/grpc-ecosystem/go-grpc-prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"go.opentelemetry.io/contrib/instrumentation/net/http/otelhttp"
	"go.opentelemetry.io/otel"
	otelprometheus "go.opentelemetry.io/otel/exporters/prometheus"
	"go.opentelemetry.io/otel/sdk/metric"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
)

func main() {
	if os.Args[1] == "call" {
		call(os.Args[2], os.Args[3], os.Args[4])
	}
	address, other, fails := os.Args[2], os.Args[3], os.Args[4] == "fails"
	http.Handle("/metrics", promhttp.Handler())
	// Simulates a dependency.
	http.HandleFunc("/stock", func(http.ResponseWriter, *http.Request) {})
	go http.Serve(must(net.Listen("tcp", other)), nil)
	if os.Args[1] == "grpc" {
		log.Fatal(grpcServer(fails).Serve(must(net.Listen("tcp", address))))
	}
	log.Fatal(http.ListenAndServe(address, httpHandler("http://"+other, fails)))
}

func httpHandler(other string, fails bool) http.Handler {
	otel.SetMeterProvider(metric.NewMeterProvider(metric.WithReader(must(otelprometheus.New()))))
	client := &http.Client{Transport: otelhttp.NewTransport(&http.Transport{})}
	routes := http.NewServeMux()
	routes.HandleFunc("/orders/{id}", func(response http.ResponseWriter, _ *http.Request) {
		// Each order makes two outgoing calls.
		get(client, other+"/stock")
		get(client, other+"/stock")
		if fails {
			response.WriteHeader(500)
		}
	})
	return otelhttp.NewHandler(routes, "shop")
}

func grpcServer(fails bool) *grpc.Server {
	respond := func(_ any, stream grpc.ServerStream) error {
		if fails {
			return status.Error(codes.Internal, "")
		}
		return stream.SendMsg(&emptypb.Empty{})
	}
	grpcprometheus.EnableHandlingTimeHistogram()
	return grpc.NewServer(grpc.UnknownServiceHandler(respond), grpc.StreamInterceptor(grpcprometheus.StreamServerInterceptor))
}

func call(dns, port, service string) {
	dial := func(_ context.Context, network, _ string) (net.Conn, error) { return net.Dial(network, dns) }
	resolver := &net.Resolver{PreferGo: true, Dial: dial}
	client := &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 8, MaxConnsPerHost: 8}}
	for range time.Tick(20 * time.Millisecond) {
		if addresses, err := resolver.LookupIP(context.Background(), "ip4", service+".trimtab."); err == nil {
			go get(client, "http://"+addresses[0].String()+":"+port+"/orders/7")
		}
	}
}

func get(client *http.Client, url string) {
	if response, err := client.Get(url); err == nil {
		io.Copy(io.Discard, response.Body)
		response.Body.Close()
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
