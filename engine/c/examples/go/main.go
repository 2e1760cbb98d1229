// Append takes over the log of group 1 as its exclusive writer, and appends the lines of standard input.
//
//	seq 1000 | go run . cluster.toml
package main

// #cgo pkg-config: synod
// #include <stdlib.h>
// #include <synod.h>
import "C"

import (
	"bufio"
	"fmt"
	"log"
	"os"
	"unsafe"
)

func must(err *C.synod_error) {
	if err != nil {
		log.Fatal(C.GoString(err.message))
	}
}

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: append cluster.toml")
	}
	file := C.CString(os.Args[1])
	defer C.free(unsafe.Pointer(file))
	var config *C.synod_config
	must(C.synod_config_new(file, &config))
	defer C.synod_config_free(config)
	var client *C.synod_handle
	must(C.synod_client_open(config, &client))
	defer func() { must(C.synod_handle_free(client)) }()

	must(C.synod_set_retention(client, 1, true, 0))
	var writer *C.synod_writer
	must(C.synod_writer_open(client, 1, true, 0, &writer))
	defer C.synod_writer_free(writer)
	var opened *C.synod_result
	must(C.synod_writer_opened_at(writer, &opened))
	defer C.synod_result_free(opened)
	fmt.Println("epoch", opened.writer_epoch, "begins at index", opened.next_index)

	// The library copies each entry, so it keeps no pointer into Go's heap.
	var appended, committed C.uint64_t
	lines := bufio.NewScanner(os.Stdin)
	for pipelined := C.synod_then(nil, nil); lines.Scan(); appended++ {
		line := lines.Bytes()
		must(C.synod_writer_append(writer, 0, unsafe.Pointer(unsafe.SliceData(line)), C.size_t(len(line)), pipelined))
	}
	must(C.synod_writer_settle(writer, &committed))
	fmt.Println("committed", committed, "entries")
	if committed < appended {
		log.Fatal("the writer has stopped, and the other entries are not in the log")
	}
	if err := lines.Err(); err != nil {
		log.Fatal(err)
	}
}
