// Registers using fargo and prints catalog's ports every second.
//
// usage: caller HOST:PORT
package main

import (
	"fmt"
	"log"
	"os"
	"time"

	"github.com/hudl/fargo"
)

func main() {
	eureka := fargo.NewConn("http://" + os.Args[1] + "/eureka")
	own := fargo.Instance{
		InstanceId: "go", App: "GO", HostName: "127.0.0.1", Port: 4, PortEnabled: true, Status: fargo.UP,
		DataCenterInfo: fargo.DataCenterInfo{Name: fargo.MyOwn},
	}
	if err := eureka.RegisterInstance(&own); err != nil {
		log.Fatal(err)
	}
	for range time.Tick(time.Second) {
		all, errAll := eureka.GetApps()
		app, errApp := eureka.GetApp("CATALOG")
		byVip, errVip := eureka.GetInstancesByVIPAddress("catalog", false)
		errBeat := eureka.HeartBeatInstance(&own)
		if errAll != nil || errApp != nil || errVip != nil || errBeat != nil {
			log.Print(errAll, errApp, errVip, errBeat)
			continue
		}
		fmt.Print("ports")
		for _, instance := range append(append(all["CATALOG"].Instances, app.Instances...), byVip...) {
			fmt.Print(" ", instance.Port)
		}
		fmt.Println()
	}
}
