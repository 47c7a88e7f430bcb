package metrics_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/metrics"
)

// Push samples and query them. The first write creates the database.
func Example() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	db := c.Metrics().Database("backups")
	samples := `backup_bytes{host="db1"} 5200
backup_bytes{host="db2"} 800`
	if _, err := db.Push(ctx, samples, nil); err != nil {
		log.Fatal(err)
	}

	result, err := db.Query(ctx, "sum(backup_bytes)", nil)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(result.Series[0].Samples[0].Value, "bytes")
	// Prints: 6000 bytes
}

// Evaluate an expression once per minute.
func ExampleDatabase_QueryRange() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	db := c.Metrics().Database("greenhouse")
	start := time.Now().Add(-time.Hour).Truncate(time.Minute)
	for i, line := range []string{"celsius 18", "celsius 21", "celsius 19"} {
		at := start.Add(time.Duration(i) * time.Minute)
		if _, err := db.Push(ctx, line, &metrics.PushOptions{Time: at}); err != nil {
			log.Fatal(err)
		}
	}

	result, err := db.QueryRange(ctx, "celsius", start, start.Add(2*time.Minute), &metrics.QueryRangeOptions{Step: time.Minute})
	if err != nil {
		log.Fatal(err)
	}
	for _, sample := range result.Series[0].Samples {
		fmt.Println(sample.Time.Sub(start), sample.Value)
	}
	// Prints:
	// 0s 18
	// 1m0s 21
	// 2m0s 19
}

// Read a database's settings, change them and put them back. With IfRevision, a concurrent change is not overwritten.
func ExampleService_ConfigureDatabase() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	if _, err := c.Metrics().ConfigureDatabase(ctx, "load-tests", metrics.DatabaseConfig{QuotaBytes: new(int64(1 << 30))}, nil); err != nil {
		log.Fatal(err)
	}

	db, err := c.Metrics().GetDatabase(ctx, "load-tests")
	if err != nil {
		log.Fatal(err)
	}
	*db.QuotaBytes *= 2

	unchanged := &metrics.ConfigureDatabaseOptions{IfRevision: &db.Revision}
	changed, err := c.Metrics().ConfigureDatabase(ctx, db.Name, db.DatabaseConfig, unchanged)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(*changed.QuotaBytes>>30, "GiB")

	_, err = c.Metrics().ConfigureDatabase(ctx, db.Name, db.DatabaseConfig, unchanged)
	fmt.Println("conflict:", errors.Is(err, client.ErrConflict))
	// Prints:
	// 2 GiB
	// conflict: true
}
