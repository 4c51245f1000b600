// Calls C from many goroutines, looks up a user through the C library, and starts a child.
package main

// #include <stdlib.h>
// #include <unistd.h>
import "C"

import (
	secure "crypto/rand"
	"fmt"
	"io"
	"math/rand"
	"os"
	"os/exec"
	"os/user"
	"sync"
)

func main() {
	io.ReadAll(os.Stdin)

	var group sync.WaitGroup
	for range 8 {
		group.Go(func() {
			for range 10000 {
				if int(C.getpid()) != os.Getpid() {
					panic("C sees another process id")
				}
			}
		})
	}
	group.Wait()

	C.srand(7)
	fmt.Println(C.rand(), rand.New(rand.NewSource(7)).Perm(8), secure.Text() != secure.Text())
	root, err := user.LookupId("0")
	fmt.Println(root.Username, err)
	output, err := exec.Command("echo", "child").CombinedOutput()
	fmt.Printf("%q %v\n", output, err)
}
