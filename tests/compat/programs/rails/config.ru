require_relative "application"
run Blog
