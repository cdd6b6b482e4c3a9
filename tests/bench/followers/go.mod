module followers

go 1.21
