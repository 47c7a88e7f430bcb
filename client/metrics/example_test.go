package metrics_test

import (
	"context"
	"fmt"
	"log"
	"time"

	"github.com/holdfastdb/holdfast/client"
)

func Example() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	if _, err := c.Metrics().Push(ctx, `backup_bytes{host="db1"} 52e6`); err != nil {
		log.Print(err)
		return
	}
	result, err := c.Metrics().Query(ctx, "sum(backup_bytes)", time.Time{})
	if err != nil {
		log.Print(err)
		return
	}
	fmt.Println("all backups have", result.Series[0].Values[0], "bytes")
}
