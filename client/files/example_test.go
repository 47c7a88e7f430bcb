package files_test

import (
	"context"
	"io"
	"log"
	"os"
	"strings"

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

	report := strings.NewReader("The figures of March") // or an *os.File
	file, err := c.Files().Upload(ctx, "reports", report, report.Size(), files.UploadOptions{Name: "march.txt"})
	if err != nil {
		log.Print(err)
		return
	}
	content, err := c.Files().Open(ctx, file.FileId)
	if err != nil {
		log.Print(err)
		return
	}
	defer content.Close()
	if _, err := io.Copy(os.Stdout, content); err != nil {
		log.Print(err)
	}
}
