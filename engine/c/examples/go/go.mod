module append

go 1.27
