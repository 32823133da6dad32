// A service with stock exporters, and a caller that finds it only by DNS.
//
//	shop http|grpc ADDRESS METRICS_ADDRESS FAULT    serves, with otelhttp or go-grpc-prometheus
//	shop call DNS_ADDRESS PORT SERVICE...           calls each service 50 times in a second
package main

import (
	"context"
	"crypto/sha256"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	grpcprometheus "github.com/grpc-ecosystem/go-grpc-prometheus"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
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

var calls atomic.Int64

func main() {
	if os.Args[1] == "call" {
		call(os.Args[2], os.Args[3], os.Args[4:])
	}
	address, other, fault := os.Args[2], os.Args[3], os.Args[4]
	http.Handle("/metrics", promhttp.Handler())
	// These two stand for another service.
	http.HandleFunc("/stock", func(http.ResponseWriter, *http.Request) {})
	http.HandleFunc("/down", func(response http.ResponseWriter, _ *http.Request) { response.WriteHeader(503) })
	go http.Serve(must(net.Listen("tcp", other)), nil)
	if os.Args[1] == "grpc" {
		log.Fatal(grpcServer(fault).Serve(must(net.Listen("tcp", address))))
	}
	log.Fatal(http.ListenAndServe(address, httpHandler("http://"+other, fault)))
}

func httpHandler(other, fault string) http.Handler {
	otel.SetMeterProvider(metric.NewMeterProvider(metric.WithReader(must(otelprometheus.New()))))
	client := &http.Client{Transport: otelhttp.NewTransport(&http.Transport{})}
	orders := promauto.NewCounterVec(prometheus.CounterOpts{Name: "orders_total"}, []string{"result"})
	work := make([]byte, 3<<20)
	routes := http.NewServeMux()
	routes.HandleFunc("/orders/{id}", func(response http.ResponseWriter, _ *http.Request) {
		// Each fault stays within the usual latency, so that callers cannot see it.
		done, number := time.After(100*time.Millisecond), calls.Add(1)
		dependency, times, result := "/stock", 1, "accepted"
		switch {
		case fault == "cpu":
			sha256.Sum256(work)
		case fault == "fanout":
			times = 10
		case fault == "hidden":
			dependency = "/down"
		case fault == "files" && number%10 == 0:
			must(syscall.Open(os.DevNull, syscall.O_RDONLY, 0))
		case fault == "fails" && number%5 == 0:
			response.WriteHeader(500)
		case fault == "declines" && number%10 < 3, number%33 == 0:
			result = "declined"
		}
		for range times {
			get(client, other+dependency)
		}
		orders.WithLabelValues(result).Inc()
		<-done
	})
	return otelhttp.NewHandler(routes, "shop")
}

func grpcServer(fault string) *grpc.Server {
	answer := func(_ any, stream grpc.ServerStream) error {
		method, _ := grpc.MethodFromServerStream(stream)
		time.Sleep(20 * time.Millisecond)
		switch {
		case fault == "rare" && strings.HasSuffix(method, "Export"):
			return status.Error(codes.Internal, "")
		case calls.Add(1)%20 == 0:
			return status.Error(codes.NotFound, "")
		case fault == "slow":
			time.Sleep(20 * time.Millisecond)
		}
		return stream.SendMsg(&emptypb.Empty{})
	}
	grpcprometheus.EnableHandlingTimeHistogram()
	return grpc.NewServer(grpc.UnknownServiceHandler(answer), grpc.StreamInterceptor(grpcprometheus.StreamServerInterceptor))
}

func call(dns, port string, services []string) {
	dial := func(_ context.Context, network, _ string) (net.Conn, error) { return net.Dial(network, dns) }
	resolver := &net.Resolver{PreferGo: true, Dial: dial}
	client := &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 8, MaxConnsPerHost: 8}}
	for range time.Tick(20 * time.Millisecond) {
		for _, service := range services {
			if addresses, err := resolver.LookupIP(context.Background(), "ip4", service+".trimtab."); err == nil {
				go get(client, "http://"+addresses[0].String()+":"+port+"/orders/7")
			}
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
