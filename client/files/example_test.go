package files_test

import (
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"strings"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/files"
)

func Example() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	// Create the space once, when the service is deployed.
	_, err = c.Files().ConfigureSpace(ctx, "reports", files.SpaceConfig{}, nil)
	if err != nil {
		log.Print(err)
		return
	}

	report := strings.NewReader("The figures of March") // or an *os.File
	file, err := c.Files().Space("reports").Upload(ctx, report, report.Size(), &files.UploadOptions{Name: "march.txt"})
	if err != nil {
		log.Print(err)
		return
	}

	content, err := c.Files().Open(ctx, file.ID, nil)
	if err != nil {
		log.Print(err)
		return
	}
	defer content.Close()

	if _, err := io.Copy(os.Stdout, content); err != nil {
		log.Print(err)
	}
	// Prints: The figures of March
}

func ExampleService_ConfigureSpace() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	config := files.SpaceConfig{ContentTypes: []string{"image/*"}, TTL: new(30 * 24 * time.Hour)}
	space, err := c.Files().ConfigureSpace(ctx, "screenshots", config, nil)
	if err != nil {
		log.Print(err)
		return
	}

	// Allow all types, unless someone else has changed the space in the meantime. The TTL is not given, so it is kept.
	config = files.SpaceConfig{ContentTypes: []string{}}
	space, err = c.Files().ConfigureSpace(ctx, "screenshots", config, &files.SpaceOptions{IfRevision: &space.Revision})
	if err != nil {
		log.Print(err)
		return
	}
	fmt.Println(space.ContentTypes, *space.TTL)
	// Prints: [] 720h0m0s
}

func ExampleSpace_List() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	_, err = c.Files().ConfigureSpace(ctx, "contracts", files.SpaceConfig{}, nil)
	if err != nil {
		log.Print(err)
		return
	}

	contracts := c.Files().Space("contracts")
	for _, user := range []string{"ann", "bob"} {
		text := strings.NewReader("Signed by " + user)
		if _, err := contracts.Upload(ctx, text, text.Size(), &files.UploadOptions{Name: user + ".txt", Owner: user}); err != nil {
			log.Print(err)
			return
		}
	}

	for file, err := range contracts.List(ctx, &files.ListOptions{Owner: "ann"}) {
		if err != nil {
			log.Print(err)
			return
		}
		fmt.Println(file.Name, file.Size, file.State)
	}
	// Prints: ann.txt 13 ready
}
